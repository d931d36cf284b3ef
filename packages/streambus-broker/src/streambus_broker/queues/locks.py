"""The locks of one queue partition, kept as ranges of offsets. Pure."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable


class Owner:
    """An owner that renews its locks over a connection.

    Attributes:
        is_delayed: Returns whether this broker delays the requests on that connection.
    """

    __slots__ = ("is_delayed",)

    def __init__(self) -> None:
        self.is_delayed: Callable[[], bool] = bool


class Lock(NamedTuple):
    """The lock of the records from ``start`` up to ``stop``, first taken at ``since_s``."""

    start: int
    stop: int
    owner: object
    attempt: int
    deadline_s: float
    since_s: float


class LockTable:
    """Disjoint locks. The cost of a method does not depend on the number of records in a lock.

    Attributes:
        locks: The locks, ascending.
        record_count: The number of locked records.
    """

    def __init__(self) -> None:
        self.locks: list[Lock] = []
        self.record_count = 0
        self._stops: list[int] = []

    def add(self, lock: Lock) -> None:
        """Lock records that have no lock."""
        index = bisect_left(self._stops, lock.stop)
        self._stops.insert(index, lock.stop)
        self.locks.insert(index, lock)
        self.record_count += lock.stop - lock.start

    def find(self, offset: int) -> Lock:
        """The lock of a locked record."""
        return self.locks[bisect_right(self._stops, offset)]

    def holds(self, owner: object, start: int, stop: int, attempt: int = 0) -> bool:
        """Whether an owner holds all records of a range, in that attempt unless it is 0."""
        for index in range(bisect_right(self._stops, start), len(self.locks)):
            lock = self.locks[index]
            if lock.start > start or lock.owner is not owner or attempt not in (0, lock.attempt):
                break
            if (start := lock.stop) >= stop:
                return True
        return False

    def remove(self, start: int, stop: int) -> list[Lock]:
        """Unlock a range of locked records, and return their locks."""
        index = bisect_left(self._stops, stop)
        is_whole = self._stops[index] == stop and self.locks[index].start == start
        span = slice(index, index + 1) if is_whole else slice(self._split(start), self._split(stop))
        removed = self.locks[span]
        del self.locks[span], self._stops[span]
        self.record_count -= stop - start
        return removed

    def _split(self, offset: int) -> int:
        """Ensure that no lock crosses an offset; return the number of locks before it."""
        index = bisect_right(self._stops, offset)
        if index == len(self.locks) or (lock := self.locks[index]).start >= offset:
            return index
        self.locks[index : index + 1] = Lock(lock.start, offset, *lock[2:]), Lock(offset, *lock[1:])
        self._stops.insert(index, offset)
        return index + 1
