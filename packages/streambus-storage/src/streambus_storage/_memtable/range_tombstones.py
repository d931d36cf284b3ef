"""Range tombstones: an immutable map from disjoint deleted ranges to sequence numbers.

Rules:

- Ranges are half-open, sorted and disjoint. Each carries the sequence number of the newest range
  delete over it; older writes in that range are deleted.
- Immutable: `add` returns a new map, so a reader that holds one sees the deletes of its time
  and no later ones.

Cost: `covering_sequence` is O(log n). The tombstones are stored in chunks, which the maps share, so
`add` copies one chunk and the list of chunks.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from itertools import chain
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

Range = tuple[bytes, bytes]

Tombstone = tuple[bytes, bytes, int]
"""(start, stop, sequence)."""

CHUNK_TOMBSTONES = 128
"""A chunk is split when it has twice this many tombstones."""


class RangeTombstones:
    """An immutable map from deleted ranges to sequence numbers. Falsy when empty.

    Attributes:
        starts: The first key of each chunk. Testing this list is faster than testing the map.
    """

    __slots__ = ("_chunks", "_keys", "starts")

    def __init__(self, items: Iterable[Tombstone] = ()) -> None:
        """Build the map from sorted, disjoint tombstones."""
        self.starts: list[bytes] = []
        self._chunks: list[list[Tombstone]] = []
        self._keys: list[list[bytes]] = []  # the start of each tombstone, by chunk
        if rows := list(items):
            self._replace_chunks(slice(0), rows, [row[0] for row in rows])

    def __bool__(self) -> bool:
        return bool(self.starts)

    def __len__(self) -> int:
        return sum(map(len, self._chunks))

    def __iter__(self) -> Iterator[Tombstone]:
        return chain.from_iterable(self._chunks)

    @property
    def sequences(self) -> list[int]:
        """The sequence number of each tombstone."""
        return [row[2] for row in self]

    def covering_sequence(self, key: bytes) -> int:
        """Return the sequence of the newest delete over ``key``, or -1."""
        chunk = bisect_right(self.starts, key) - 1
        if chunk < 0:
            return -1
        row = self._chunks[chunk][bisect_right(self._keys[chunk], key) - 1]
        return row[2] if key < row[1] else -1

    def _locate(self, start: bytes, stop: bytes) -> tuple[int, int, int, int]:
        """Return (chunk, row) of the first tombstone that overlaps a range, and after the last.

        Neither the map nor the range may be empty.
        """
        head = bisect_right(self.starts, start, 1) - 1
        tail = bisect_left(self.starts, stop, head + 1) - 1
        first = bisect_right(self._keys[head], start)
        if first and start < self._chunks[head][first - 1][1]:
            first -= 1
        return head, first, tail, bisect_left(self._keys[tail], stop)

    def overlapping(
        self, start: bytes, stop: bytes, limit: float = math.inf, *, reverse: bool = False
    ) -> list[Tombstone]:
        """Return the first (or last) ``limit`` tombstones in [start, stop), in scan order."""
        if not self.starts or start >= stop:
            return []
        head, first, tail, last = self._locate(start, stop)
        if head == tail and last - first <= 1:
            return self._chunks[head][first:last]
        found: list[Tombstone] = []
        for at in range(tail, head - 1, -1) if reverse else range(head, tail + 1):
            rows = self._chunks[at][first if at == head else 0 : last if at == tail else None]
            found += reversed(rows) if reverse else rows
            if len(found) >= limit:
                return found[: int(limit)]
        return found

    def add(self, start: bytes, stop: bytes, sequence: int) -> RangeTombstones:
        """Return a copy with [start, stop) deleted at ``sequence``, which must be the newest."""
        if start >= stop:
            return self
        changed = RangeTombstones()
        changed.starts, changed._chunks = self.starts[:], self._chunks[:]
        changed._keys = self._keys[:]
        changed.insert(start, stop, sequence)
        return changed

    def insert(self, start: bytes, stop: bytes, sequence: int) -> None:
        """Like `add` for a non-empty range, but in place: only for a map that no reader has yet."""
        middle = [(start, stop, sequence)]
        if not self.starts:
            self._replace_chunks(slice(0), middle, [start])
            return
        head, first, tail, last = self._locate(start, stop)
        left, right = self._chunks[head], self._chunks[tail]
        if first < len(left) and left[first][0] < start:
            middle.insert(0, (left[first][0], start, left[first][2]))
        if last and stop < right[last - 1][1]:
            middle.append((stop, right[last - 1][1], right[last - 1][2]))
        rows, keys = left[:first], self._keys[head][:first]
        rows += middle + right[last:]
        keys += [row[0] for row in middle] + self._keys[tail][last:]
        self._replace_chunks(slice(head, tail + 1), rows, keys)

    def _replace_chunks(self, where: slice, rows: list[Tombstone], keys: list[bytes]) -> None:
        if len(rows) < 2 * CHUNK_TOMBSTONES:
            self.starts[where], self._chunks[where], self._keys[where] = keys[:1], [rows], [keys]
            return
        cuts = range(0, len(rows), CHUNK_TOMBSTONES)
        self.starts[where] = keys[::CHUNK_TOMBSTONES]
        self._chunks[where] = [rows[at : at + CHUNK_TOMBSTONES] for at in cuts]
        self._keys[where] = [keys[at : at + CHUNK_TOMBSTONES] for at in cuts]

    def add_ranges(self, ranges: list[Range], sequence: int) -> RangeTombstones:
        """Return the map with all ``ranges`` (sorted, disjoint) deleted at ``sequence``."""
        if not ranges:
            return self
        stops = [stop for _, stop in ranges]
        rows = [(start, stop, sequence) for start, stop in ranges]
        for start, stop, older in self:
            first = bisect_right(stops, start)
            last = bisect_left(ranges, (stop, b""), first)
            left = subtract_ranges(start, stop, ranges[first:last])
            rows.extend((low, high, older) for low, high in left)
        return RangeTombstones(sorted(rows))

    def deleted_after(self, sequence: int, start: bytes, stop: bytes) -> list[Range]:
        """Return the parts of [start, stop) deleted after ``sequence``, merging adjacent ranges."""
        found: list[Range] = []
        for begin, end, deleted in self.overlapping(start, stop):
            if deleted <= sequence:
                continue
            low, high = max(begin, start), min(end, stop)
            if found and found[-1][1] == low:
                found[-1] = (found[-1][0], high)
            else:
                found.append((low, high))
        return found


def flatten(tombstones: RangeTombstones) -> list[Range]:
    """Return the deleted ranges without their sequence numbers, merging adjacent ranges."""
    joined: list[Range] = []
    for start, stop, _ in tombstones:
        if joined and joined[-1][1] == start:
            joined[-1] = (joined[-1][0], stop)
        else:
            joined.append((start, stop))
    return joined


def union(left: list[Range], right: list[Range]) -> list[Range]:
    """Return the union of two sorted disjoint lists of ranges, sorted and disjoint."""
    if not left or not right:
        return left or right
    joined: list[Range] = []
    for start, stop in sorted(left + right):
        if joined and start <= joined[-1][1]:
            if stop > joined[-1][1]:
                joined[-1] = (joined[-1][0], stop)
        else:
            joined.append((start, stop))
    return joined


def subtract_ranges(start: bytes, stop: bytes, holes: list[Range]) -> list[Range]:
    """Return the parts of [start, stop) outside ``holes``, the sorted, disjoint deleted ranges."""
    if not holes:
        return [(start, stop)] if start < stop else []
    left: list[Range] = []
    for low, high in holes:
        if high <= start:
            continue
        if low >= stop:
            break
        if start < low:
            left.append((start, low))
        start = high
    if start < stop:
        left.append((start, stop))
    return left


def covers(holes: list[Range], start: bytes, stop: bytes) -> bool:
    """Return whether one of the sorted, disjoint ranges in ``holes`` contains [start, stop)."""
    index = bisect_right(holes, start, key=lambda hole: hole[0]) - 1
    return index >= 0 and stop <= holes[index][1]


def contains_key(holes: list[Range], key: bytes) -> bool:
    """Return whether one of the sorted, disjoint ranges in ``holes`` contains ``key``."""
    index = bisect_right(holes, key, key=lambda hole: hole[0]) - 1
    return index >= 0 and key < holes[index][1]
