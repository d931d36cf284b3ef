"""The in-memory log index: recent entries in full, and the term and location of older entries.

Pure bookkeeping without I/O, shared by the storages. Invariants:

- ``start_index`` comes before the first entry. All entries up to it are compacted.
- ``_cache`` holds the entries from ``cached_from`` to ``last_index``, without a gap.
- ``_term_starts`` has the term of each entry, and ``_locations`` the location on disk of each older
  entry's record. If two records overlap, the earlier record is valid only up to the start of the
  later record.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

from streambus_raft._model.entry import Entry, entries_bytes, limit_bytes
from streambus_raft.errors import CompactedError, UnavailableError

if TYPE_CHECKING:
    from streambus_raft._types import Index, Term

_SLICE_ENTRIES = 4096
"""The number of cached entries measured at a time when applying a byte limit."""
_first = itemgetter(0)
_segment_and_position = itemgetter(1, 2)


class RecordLocation(NamedTuple):
    """The location in the segment files of a record that contains log entries."""

    first: Index
    segment: int
    position: int
    framed_bytes: int


class LogIndex:
    """An in-memory index of the log entries after ``start_index``, the last compacted entry."""

    def __init__(self, start_index: Index, start_term: Term) -> None:
        self.start_index = start_index
        self.start_term = start_term
        self.last_index = start_index
        self.cached_from = start_index + 1
        self.cached_bytes = 0
        self._cache: list[Entry] = []
        self._term_starts: list[tuple[Index, Term]] = []
        self._locations: list[RecordLocation] = []

    @property
    def last_term(self) -> Term:
        """The term of the last entry; ``start_term`` if the log is empty."""
        return self._term_starts[-1][1] if self._term_starts else self.start_term

    @property
    def first_segment(self) -> int | None:
        """The oldest segment that still has a needed entry, or None."""
        return self._locations[0].segment if self._locations else None

    def term(self, index: Index) -> Term:
        """Return the term of the entry at ``index``. Raises as :meth:`LogReader.term`."""
        if index == self.start_index:
            return self.start_term
        if index < self.start_index:
            raise CompactedError(index, self.start_index + 1)
        if index > self.last_index:
            raise UnavailableError(index, self.last_index)
        if index >= self._term_starts[-1][0]:
            return self._term_starts[-1][1]
        return self._term_starts[bisect_right(self._term_starts, index, key=_first) - 1][1]

    def append(self, entries: list[Entry], location: RecordLocation | None) -> None:
        """Append consecutive entries, replacing all existing entries from the first new index on.

        Raises:
            UnavailableError: there would be a gap.
            CompactedError: the first entry is compacted already.
        """
        first = entries[0].index
        if first <= self.start_index:
            raise CompactedError(first, self.start_index + 1)
        if first > self.last_index + 1:
            raise UnavailableError(first, self.last_index)
        if first <= self.last_index:
            self._truncate(first)
        self._cache += entries
        self.cached_bytes += entries_bytes(entries)
        self.last_index = first + len(entries) - 1
        if location is not None:
            self._locations.append(location)
        term = entries[0].term
        if not self._term_starts or self._term_starts[-1][1] != term:
            self._term_starts.append((first, term))
        if entries[-1].term != term:
            for entry in entries:
                if entry.term != term:
                    term = entry.term
                    self._term_starts.append((entry.index, term))

    def skip(self, last_index: Index, last_term: Term) -> None:
        """Record that the segments of the entries up to ``last_index`` were dropped.

        Compact these entries before any of them is read.
        """
        self._term_starts.append((self.start_index + 1, last_term))
        self.last_index = last_index
        self.cached_from = last_index + 1

    def _truncate(self, first: Index) -> None:
        """Drop every entry from ``first`` on."""
        if first >= self.cached_from:
            keep = first - self.cached_from
            self.cached_bytes -= entries_bytes(self._cache[keep:])
            del self._cache[keep:]
        else:
            self._cache.clear()
            self.cached_bytes = 0
            self.cached_from = first
        while self._term_starts and self._term_starts[-1][0] >= first:
            self._term_starts.pop()
        while self._locations and self._locations[-1].first >= first:
            self._locations.pop()
        self.last_index = first - 1

    def lookup(self, start: Index, stop: Index, bytes_max: int) -> list[Entry] | RecordLocation:
        """Return the cached entries from ``start``, or their location on disk if not cached.

        Raises as :meth:`LogReader.entries` does.
        """
        if start <= self.start_index:
            raise CompactedError(start, self.start_index + 1)
        if stop - 1 > self.last_index or start >= stop:
            raise UnavailableError(max(start, stop - 1), self.last_index)
        if start < self.cached_from:
            return self._locations[bisect_right(self._locations, start, key=_first) - 1]
        low, high = start - self.cached_from, stop - self.cached_from
        found: list[Entry] = []
        while low < high:
            part = self._cache[low : min(high, low + _SLICE_ENTRIES)]
            remaining_bytes = bytes_max if not found else bytes_max - entries_bytes(found)
            if found and entries_bytes(part[:1]) > remaining_bytes:
                break
            fitting = limit_bytes(part, remaining_bytes)
            found = found + fitting if found else fitting
            if len(fitting) < len(part):
                break
            low += len(part)
        return found

    def valid_until(self, location: RecordLocation) -> Index:
        """Return the last log index to read from a segment record; later records have the rest."""
        at = bisect_right(self._locations, location.first, key=_first)
        return self._locations[at].first - 1 if at < len(self._locations) else self.last_index

    def compact(self, index: Index) -> None:
        """Drop the entries up to ``index``, which is from ``start_index`` to ``last_index``."""
        self.start_term = self.term(index)
        self.start_index = index
        if index >= self.cached_from:
            self._drop_cached(index)
        runs = bisect_right(self._term_starts, index + 1, key=_first) - 1
        del self._term_starts[: max(0, runs)]
        if index == self.last_index:
            self._term_starts.clear()
        places = bisect_right(self._locations, index + 1, key=_first) - 1
        del self._locations[: max(0, places)]
        if index == self.last_index:
            self._locations.clear()

    def evict(self, bytes_max: int, flushed: tuple[int, int]) -> None:
        """Drop the content of older entries if the cache is too large.

        Args:
            bytes_max: Bytes that the cache may hold, counted as by ``entries_bytes``.
            flushed: Segment and position up to which records have been written to the files. Later
                entries stay in the cache.

        Cost: linear in the cache. Each eviction drops up to half of the cache, so the amortized
        cost is constant.
        """
        if self.cached_bytes <= bytes_max:
            return
        safe = bisect_left(self._locations, flushed, key=_segment_and_position)
        if safe:
            middle = self.cached_from + len(self._cache) // 2
            self._drop_cached(min(middle, self.valid_until(self._locations[safe - 1])))

    def _drop_cached(self, index: Index) -> None:
        count = index + 1 - self.cached_from
        if count > 0:
            self.cached_bytes -= entries_bytes(self._cache[:count])
            del self._cache[:count]
            self.cached_from = index + 1
