"""The simulator's public API reproducibly detects each kind of state machine bug."""

from __future__ import annotations

import json
import time
from typing import TYPE_CHECKING, Any

import pytest

from streambus_raft.errors import ConfigError
from streambus_raft.testing import StateMachineFaultError, check_state_machine

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from random import Random


class Words:
    """Stores words in order; each result is the word count."""

    def __init__(self) -> None:
        self.words: list[str] = []

    def apply(self, index: int, commands: Sequence[bytes]) -> list[Any]:
        return [self.add(command.decode()) for command in commands]

    def add(self, word: str) -> Any:
        self.words.append(word)
        return len(self.words)

    def query(self, query: Any) -> Any:
        return self.words

    def snapshot(self) -> Iterable[bytes]:
        return [json.dumps(self.words).encode()]

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.words = json.loads(b"".join(chunks))


class ReadsTheClock(Words):
    def add(self, word: str) -> Any:
        return super().add(f"{word} {time.perf_counter_ns()}"), self.words[-1]


class RestoresTooLittle(Words):
    def restore(self, chunks: Iterable[bytes]) -> None:
        self.words = json.loads(b"".join(chunks))[-3:]


class ReadsOneChunk(Words):
    def restore(self, chunks: Iterable[bytes]) -> None:
        self.words = json.loads(next(iter(chunks)))


class EncodesTooLate(Words):
    def snapshot(self) -> Iterable[bytes]:
        return map(str.encode, map(json.dumps, [self.words]))


class SilentlyDiverges(Words):
    """Returns correct results, but ends in a different state."""

    def add(self, word: str) -> Any:
        super().add(word)

    def restore(self, chunks: Iterable[bytes]) -> None:
        super().restore(chunks)
        self.words[:1] = ["forgotten"]


class Raises(Words):
    def add(self, word: str) -> Any:
        if len(self.words) == 7:
            raise KeyError(word)
        return super().add(word)


def draw(random: Random) -> bytes:
    return random.choice([b"red", b"green", b"blue"])


def test_correct_state_machine_passes() -> None:
    assert check_state_machine(Words, draw, seeds=range(20)) > 500


@pytest.mark.parametrize(
    ("faulty", "complaint"),
    [
        (ReadsTheClock, "same answers"),
        (RestoresTooLittle, "same answers"),
        (ReadsOneChunk, "failed to restore"),
        (EncodesTooLate, r"let snapshot\(\) return a copy"),
        (SilentlyDiverges, "end in different states"),
        (Raises, "failed to apply at .*KeyError"),
    ],
)
def test_faulty_state_machine_is_detected_reproducibly(faulty: type[Words], complaint: str) -> None:
    with pytest.raises(StateMachineFaultError, match=complaint) as caught:
        check_state_machine(faulty, draw)
    with pytest.raises(StateMachineFaultError, match=complaint) as again:
        check_state_machine(faulty, draw, seeds=[caught.value.seed])
    assert again.value.commands == caught.value.commands
    assert set(caught.value.commands) <= {b"red", b"green", b"blue"}


def test_invariant_violation_reports_location() -> None:
    def short(machine: Words) -> None:
        assert len(machine.words) < 5, "five words"

    with pytest.raises(StateMachineFaultError, match=r"keep its invariant .*five words") as caught:
        check_state_machine(Words, draw, invariant=short)
    assert len(caught.value.commands) >= 4


def test_state_comparison_is_customizable() -> None:
    class Unordered(Words):
        """Encodes the same state now in one order, now in the other."""

        turns = 0

        def add(self, word: str) -> Any:
            super().add(word)

        def snapshot(self) -> Iterable[bytes]:
            Unordered.turns += 1
            return [json.dumps(sorted(self.words, reverse=Unordered.turns % 2 == 0)).encode()]

    with pytest.raises(StateMachineFaultError):
        check_state_machine(Unordered, draw)
    check_state_machine(
        Unordered, draw, state=lambda machine: sorted(machine.words), seeds=range(10)
    )


def test_invalid_state_machine_is_rejected() -> None:
    with pytest.raises(ConfigError, match="no method apply"):
        check_state_machine(dict, draw)  # type: ignore[type-var]  # that is the test
