"""The state machine of a simulation, and the rules that it has to keep.

- *Same answers*: every node gives the same result for an entry, also after a restore.
- *Whole snapshots*: a restored state machine behaves like the original.
- *Captured snapshots*: the result of ``snapshot`` does not change with later commands.
- *Invariant*: the program's own rule for its state holds after each command.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from streambus_raft.testing._errors import BreachError

if TYPE_CHECKING:
    from collections.abc import Callable
    from random import Random

    from streambus_raft._server.state_machine import StateMachine
    from streambus_raft._types import Index


class Subject(NamedTuple):
    """A state machine under test."""

    make_machine: Callable[[], StateMachine]
    """Creates an empty state machine."""
    make_command: Callable[[Random], bytes]
    """Generates a random command."""
    invariant: Callable[[Any], object]
    """Raises if a state machine's state is wrong; called after each command."""
    state: Callable[[Any], object]
    """Returns a value that is equal for equal states."""


def snapshot_bytes(machine: StateMachine) -> bytes:
    """Return the snapshot of a state machine as one byte string."""
    return b"".join(machine.snapshot())


class HostedMachine:
    """The state machine of one simulated node.

    Args:
        subject: How to create and check the state machine.
        index: The last entry whose effects ``data`` holds.
        data: A snapshot to begin with; empty for none.
    """

    def __init__(self, subject: Subject, index: Index = 0, data: bytes = b"") -> None:
        self.subject = subject
        self.machine = subject.make_machine()
        self.index = index
        self._captured: tuple[bytes, Any] | None = None
        """The last snapshot, both as bytes read immediately and as an iterable not yet read.

        Comparing the two later detects a snapshot that changes after it was taken.
        """
        if data:
            third = len(data) // 3 + 1  # chunked differently, as over a network
            chunks = [data[at : at + third] for at in range(0, len(data), third)]
            self._guard("restore", self.machine.restore, iter(chunks))

    def apply(self, index: Index, command: bytes) -> object:
        """Apply one command and return its result.

        Raises:
            BreachError: the state machine raised, or broke a rule.
        """
        self.index = index
        results = self._guard("apply", self.machine.apply, index, [command])
        if len(results) != 1:
            raise BreachError(f"apply gave {len(results)} answers to one command, at {index}")
        if self._captured is not None:
            self._compare_captured(*self._captured)
            self._captured = None
        self._guard("keep its invariant", self.subject.invariant, self.machine)
        return results[0]

    def save(self) -> bytes:
        """Return a snapshot of the state as it is."""
        data: bytes = self._guard("snapshot", snapshot_bytes, self.machine)
        self._captured = (data, self.machine.snapshot())
        return data

    def state(self) -> object:
        """Return the value that must be equal on all nodes."""
        return self.subject.state(self.machine)

    def _compare_captured(self, original: bytes, chunks: Any) -> None:
        later = self._guard("snapshot", b"".join, chunks)
        if later == original:
            return
        first, second = (HostedMachine(self.subject, 0, data) for data in (original, later))
        if first.state() != second.state():
            raise BreachError(
                f"captured snapshots: the command at {self.index} changed the snapshot that was"
                " taken before it; let snapshot() return a copy"
            )

    def _guard(self, operation: str, call: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return call(*arguments)
        except Exception as exc:
            problem = f"the state machine failed to {operation} at {self.index}: {exc!r}"
            raise BreachError(problem) from exc
