"""Conflict detection: has any key that a transaction read been written since it began?

Memtables record the sequence number of each write; tables do not. A few flushed memtables are
therefore retained while transactions are open.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from operator import itemgetter
from typing import TYPE_CHECKING

from streambus_storage._memtable.range_tombstones import contains_key, union
from streambus_storage._read.scan import ReleaseHandle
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


class ConflictTracker:
    """The writes that open transactions may conflict with.

    Guarded by the tree's write lock, except for the end of a transaction.
    """

    def __init__(self) -> None:
        self._start_sequences: list[int] = []  # sequence numbers at which open transactions began
        self._ended: deque[int] = deque()  # start sequences of ended transactions
        self._flushed: list[MemTable] = []
        self._untracked_through = -1  # writes up to this sequence number are no longer tracked

    def begin(self, sequence: int) -> ReleaseHandle:
        """Register a transaction that starts at ``sequence``, so that later writes are tracked.

        Tracking ends when the returned handle is released or garbage-collected.
        """
        self._remove_ended()
        self._start_sequences.append(sequence)
        ended = self._ended
        return ReleaseHandle(
            lambda: ended.append(sequence)
        )  # may run in a destructor, so takes no lock

    def retain_flushed(self, memtable: MemTable) -> None:
        """Retain a flushed memtable if open transactions need it."""
        self._remove_ended()
        if self._start_sequences:
            self._flushed.append(memtable)
        oldest = min(self._start_sequences, default=memtable.last_sequence)
        self._flushed = [each for each in self._flushed if each.last_sequence > oldest]
        while len(self._flushed) > FLUSHED_MAX:
            self._untracked_through = self._flushed.pop(0).last_sequence

    def _remove_ended(self) -> None:
        while self._ended:
            self._start_sequences.remove(self._ended.popleft())

    def mark_untracked(self, sequence: int) -> None:
        """Record that writes up to ``sequence`` can no longer be checked for conflicts.

        Called after a bulk load, which bypasses the memtables.
        """
        self._untracked_through = sequence

    def check(
        self,
        memtables: Iterable[MemTable],
        begun: int,
        keys: set[bytes],
        ranges: list[Range],
        written: list[bytes] | None,
    ) -> None:
        """Raise `ConflictError` if the read set was modified after sequence number ``begun``.

        Args:
            memtables: The memtables that are not flushed yet.
            begun: The sequence number of the transaction's snapshot.
            keys: The keys that the transaction has read, found or not.
            ranges: The ranges that it has scanned.
            written: The keys written after ``begun``, if known. The ranges, which may be full of
                deleted keys, are then not searched.
        """
        if not (keys or ranges):  # a write-only transaction cannot conflict
            return
        if begun < self._untracked_through:
            raise ConflictError(None)
        if ranges:
            ranges = [(low, high) for low, high in ranges if low < high]
            ranges = union(ranges[:1], ranges[1:])  # sorts them, and joins repeated scans
        for key in written or ():
            if contains_key(ranges, key):
                raise ConflictError(key)
        for memtable in (*memtables, *self._flushed):
            if memtable.last_sequence > begun:
                found = _find_key_conflict(memtable, begun, keys)
                if found is None:
                    found = _find_range_delete(memtable, begun, ranges)
                if found is None and written is None:
                    found = _find_range_conflict(memtable, begun, ranges)
                if found is not None:
                    raise ConflictError(found)


def _find_key_conflict(memtable: MemTable, begun: int, keys: set[bytes]) -> bytes | None:
    tombstones = memtable.range_tombstones
    for key in keys:
        entry = memtable.entry(key)
        if (entry is not None and entry[0] > begun) or (
            tombstones and tombstones.covering_sequence(key) > begun
        ):
            return key
    return None


def _find_range_delete(memtable: MemTable, begun: int, ranges: list[Range]) -> bytes | None:
    newer = memtable.range_deletes[bisect_left(memtable.range_deletes, (begun + 1,)) :]
    for _, start, stop in newer:
        at = bisect_right(ranges, start, key=itemgetter(1))
        if at < len(ranges) and (first := max(start, ranges[at][0])) < stop:
            return first
    return None


def _find_range_conflict(memtable: MemTable, begun: int, ranges: list[Range]) -> bytes | None:
    entries = memtable.entries
    for low, high in ranges:
        order = memtable.order
        for keys in order.slices(order.snapshot(), low, high, FIRST_KEYS):
            for key in keys:
                if memtable.to_entry(entries[key])[0] > begun:
                    return key
    return None
