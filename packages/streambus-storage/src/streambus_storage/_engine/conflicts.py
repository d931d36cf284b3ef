"""Conflict detection: has any key that a transaction read been written since it began?

Memtables record the sequence number of each write; tables do not. A few flushed memtables are
therefore retained while transactions are open.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from streambus_storage._read.scan import Release
from streambus_storage.errors import ConflictError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_storage._memtable.memtable import MemTable
    from streambus_storage._memtable.range_tombstones import Range

FLUSHED_MAX = 4
"""Maximum number of flushed memtables retained for conflict detection.

A transaction that stays open across more flushes than this must be retried.
"""

FIRST_KEYS = 16
"""Number of keys first fetched when checking a range for conflicts; most scans are short."""


class History:
    """The writes that open transactions may conflict with.

    Guarded by the tree's write lock, except for the end of a transaction.
    """

    def __init__(self) -> None:
        self._begun: list[int] = []  # sequence numbers at which open transactions began
        self._ended: deque[int] = deque()  # start sequences of ended transactions
        self._flushed: list[MemTable] = []
        self._forgotten = -1  # writes up to this sequence number are no longer tracked

    def begin(self, sequence: int) -> Release:
        """Register a transaction that starts at ``sequence``, so that later writes are tracked.

        Tracking ends when the returned handle is released or garbage-collected.
        """
        self._forget_ended()
        self._begun.append(sequence)
        ended = self._ended
        return Release(lambda: ended.append(sequence))  # may run in a destructor, so takes no lock

    def keep(self, memtable: MemTable) -> None:
        """Retain a flushed memtable if open transactions need it."""
        self._forget_ended()
        if self._begun:
            self._flushed.append(memtable)
        oldest = min(self._begun, default=memtable.last_sequence)
        self._flushed = [each for each in self._flushed if each.last_sequence > oldest]
        while len(self._flushed) > FLUSHED_MAX:
            self._forgotten = self._flushed.pop(0).last_sequence

    def _forget_ended(self) -> None:
        while self._ended:
            self._begun.remove(self._ended.popleft())

    def forget(self, sequence: int) -> None:
        """Record that writes up to ``sequence`` can no longer be checked for conflicts.

        Called after a bulk load, which bypasses the memtables.
        """
        self._forgotten = sequence

    def check(
        self, memtables: Iterable[MemTable], begun: int, keys: set[bytes], ranges: list[Range]
    ) -> None:
        """Raise `ConflictError` if the read set was modified after sequence number ``begun``.

        Args:
            memtables: The memtables that are not flushed yet.
            begun: The sequence number of the transaction's snapshot.
            keys: The keys that the transaction has read, found or not.
            ranges: The ranges that it has scanned.
        """
        if not (keys or ranges):  # a write-only transaction cannot conflict
            return
        if begun < self._forgotten:
            raise ConflictError(None)
        for memtable in (*memtables, *self._flushed):
            if memtable.last_sequence > begun:
                found = _newer_key(memtable, begun, keys)
                if found is None:
                    found = _newer_in_ranges(memtable, begun, ranges)
                if found is not None:
                    raise ConflictError(found)


def _newer_key(memtable: MemTable, begun: int, keys: set[bytes]) -> bytes | None:
    intervals = memtable.intervals
    for key in keys:
        entry = memtable.entry(key)
        if (entry is not None and entry[0] > begun) or (intervals and intervals.at(key) > begun):
            return key
    return None


def _newer_in_ranges(memtable: MemTable, begun: int, ranges: list[Range]) -> bytes | None:
    entries = memtable.entries
    for low, high in ranges:
        deleted = memtable.intervals.above(begun, low, high)
        if deleted:
            return deleted[0][0]
        order = memtable.order
        for keys in order.slices(order.moment(), low, high, FIRST_KEYS):
            for key in keys:
                if memtable.numbered(entries[key])[0] > begun:
                    return key
    return None
