"""The crash test's writer and verifier of entries with a TTL.

The child process advances its clock by one second per operation, so the parent can compute which
entries have expired.
"""

from __future__ import annotations

import math
import shutil
from dataclasses import dataclass, field
from itertools import count
from typing import TYPE_CHECKING, NamedTuple

from streambus_storage import Expiring, LSMTree
from streambus_storage.testing import random_source
from tests.storage.model import Shape, random_key, random_value

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

PREFIX = b"x/"
_SHAPE = Shape(keys=200, value_bytes_max=3_000)
_TTLS_SECONDS = (None, 1, 7, 60, 500, 20_000)


class Step(NamedTuple):
    """A put at a time; a delete if the value is None."""

    now: int
    key: bytes
    value: bytes | None
    ttl_seconds: int | None


def steps(seed: int, life: int, began: int) -> Iterator[Step]:
    """Yield the writer's endless steps for a run that starts at the given time."""
    draw = random_source(seed, f"life {life} expiry")
    for now in count(began + 1):
        value = random_value(draw, _SHAPE, now) if draw.random() < 0.9 else None
        yield Step(now, random_key(draw, _SHAPE), value, draw.choice(_TTLS_SECONDS))


class Cache:
    """An `Expiring` in a tree, under a clock that follows the steps."""

    def __init__(self, tree: LSMTree, now: int) -> None:
        self._now = now
        self.entries = Expiring(tree.prefixed(PREFIX), clock=lambda: self._now)

    def take(self, step: Step) -> None:
        """Carry a step out."""
        self._now = step.now
        if step.value is None:
            self.entries.delete(step.key)
        else:
            self.entries.put(step.key, step.value, ttl_seconds=step.ttl_seconds)


@dataclass(slots=True)
class CacheModel:
    """The last step of each key, and the time."""

    now: int = 1_000
    last: dict[bytes, Step] = field(default_factory=dict)

    def unexpired(self, now: float) -> dict[bytes, tuple[bytes, float | None]]:
        """The entries that can be read at a time, each with the time that it has left."""
        return {
            key: (value, None if ttl_seconds is None else written + ttl_seconds - now)
            for written, key, value, ttl_seconds in self.last.values()
            if value is not None and (ttl_seconds is None or written + ttl_seconds > now)
        }

    def verify(self, tree: LSMTree, taken: Iterator[Step], returned: int, begun: int) -> None:
        """Follow a life, and compare values and deadlines.

        Raises:
            AssertionError: The tree differs from the steps.
        """
        for _ in range(returned):
            step = next(taken)
            self.last[step.key] = step
        self.now += begun
        cache = Cache(tree, self.now).entries
        found = {key: (value, cache.ttl_seconds(key)) for key, value in cache.scan()}
        if found != self.unexpired(self.now) and begun > returned:
            step = next(taken)
            self.last[step.key] = step
        expected = self.unexpired(self.now)
        wrong = sorted(key for key in {*found, *expected} if found.get(key) != expected.get(key))
        assert not wrong, f"expiring entries differ: {wrong[:10]}"

    def verify_sweep(self, tree: LSMTree, scratch: Path) -> None:
        """See in a copy that nothing expired outlasts a sweep, and that nothing else goes.

        Raises:
            AssertionError: An entry has lost its place in the index of deadlines, or is gone.
        """
        tree.checkpoint(str(scratch))
        with LSMTree.open(scratch, create=False) as copy:
            cache = Cache(copy, self.now + 10**6).entries
            cache.sweep()
            staying = self.unexpired(math.inf)
            assert {key: (value, None) for key, value in cache.scan()} == staying
            stored = sum(1 for _ in copy.keys(prefix=PREFIX))
            assert stored == len(staying), "expired entries outlast a sweep"
        shutil.rmtree(scratch)
