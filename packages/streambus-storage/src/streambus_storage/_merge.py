"""Merging sorted sources, a slice at a time.

A slice is ``(keys, values)``: two parallel lists in ascending key order. A source yields slices in
ascending order, or (for a reverse scan) in descending order of slices, each slice ascending within.

Merging works on whole slices. Each step consumes the current slices up to the smallest of their
last keys. The entries are put into a dict, oldest source first so that the newest value wins, and
then sorted. If only one source has keys, its slice passes through untouched. Merging costs 10 to
100 ns per key, compared with 300 ns for a heap.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING, Any

from streambus_storage._tuples import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

Slice = tuple[list[bytes], list[Any]]


class PlainSlice(tuple[list[bytes], list[Any]]):
    """A slice whose values are all bytes, so they need no further check."""

    __slots__ = ()


class Source(NamedTuple):
    """A sorted source that is opened only when the merge reaches it.

    Attributes:
        lower: Inclusive lower bound of the keys.
        upper: Exclusive upper bound of the keys.
        begin: Opens the source.
    """

    lower: bytes
    upper: bytes
    begin: Callable[[], Iterator[Slice]]


class _SourceCursor:
    """An open source and its current slice, of which [low, high) is unconsumed."""

    __slots__ = ("high", "keys", "low", "part", "rank", "slices", "values")

    def __init__(self, rank: int, slices: Iterator[Slice]) -> None:
        self.rank = rank
        self.slices = slices
        self.low = self.high = 0

    def fill(self) -> bool:
        """Fetch the next slice if the current one is exhausted; False if there is none."""
        while self.low >= self.high:
            next_slice = next(self.slices, None)
            if next_slice is None:
                return False
            self.keys, self.values = self.part = next_slice
            self.low, self.high = 0, len(self.keys)
        return True

    def take(self, low: int, high: int) -> Slice:
        """Return part of the slice, avoiding a copy if the whole slice is requested."""
        if low == 0 and high == len(self.keys):
            return self.part  # a `PlainSlice` stays one
        return self.keys[low:high], self.values[low:high]


def merge(sources: Sequence[Source], *, reverse: bool = False) -> Iterator[Slice]:
    """Yield the merged slices of ``sources``, which are given newest first.

    If several sources hold a key, the newest value is yielded, deletes (None) included.
    """
    if len(sources) == 1:
        yield from sources[0].begin()
        return
    step = _step_back if reverse else _step_forward
    waiting = [*enumerate(sources)]  # unopened sources; the last is opened next
    waiting.sort(key=_upper if reverse else _lower, reverse=not reverse)
    cursors: list[_SourceCursor] = []
    while waiting or cursors:
        bound = _merge_bound(cursors, reverse=reverse)
        while waiting:
            rank, source = waiting[-1]
            if bound is not None and (source.upper <= bound if reverse else source.lower > bound):
                break
            del waiting[-1]
            cursor = _SourceCursor(rank, source.begin())
            if cursor.fill():
                cursors.append(cursor)
                source_bound = cursor.keys[0 if reverse else -1]
                if bound is None or (source_bound > bound if reverse else source_bound < bound):
                    bound = source_bound
        if bound is None:
            return
        if len(cursors) == 1 and not waiting:
            cursor = cursors[0]
            yield cursor.take(cursor.low, cursor.high)
            yield from cursor.slices
            return
        yield _merge_slices(step(cursors, bound))
        cursors = [cursor for cursor in cursors if cursor.low < cursor.high or cursor.fill()]


def _lower(ranked: tuple[int, Source]) -> bytes:
    return ranked[1].lower


def _upper(ranked: tuple[int, Source]) -> bytes:
    return ranked[1].upper


def _merge_bound(cursors: list[_SourceCursor], *, reverse: bool) -> bytes | None:
    """Return the key up to which the current slices can be merged: their smallest last key.

    In reverse, return their greatest first key. Return None if no source is open.
    """
    if reverse:
        return max([cursor.keys[cursor.low] for cursor in cursors], default=None)
    return min([cursor.keys[cursor.high - 1] for cursor in cursors], default=None)


def _step_forward(cursors: list[_SourceCursor], bound: bytes) -> list[tuple[int, Slice]]:
    """Consume the entries with keys up to ``bound`` from every open source."""
    parts: list[tuple[int, Slice]] = []
    for cursor in cursors:
        split = bisect_right(cursor.keys, bound, cursor.low, cursor.high)
        if split > cursor.low:
            parts.append((cursor.rank, cursor.take(cursor.low, split)))
            cursor.low = split
    return parts


def _step_back(cursors: list[_SourceCursor], bound: bytes) -> list[tuple[int, Slice]]:
    """Consume the entries with keys at or after ``bound`` from every open source."""
    parts: list[tuple[int, Slice]] = []
    for cursor in cursors:
        split = bisect_left(cursor.keys, bound, cursor.low, cursor.high)
        if split < cursor.high:
            parts.append((cursor.rank, cursor.take(split, cursor.high)))
            cursor.high = split
    return parts


def _merge_slices(parts: list[tuple[int, Slice]]) -> Slice:
    """Merge several sources' entries for one key range into a sorted slice.

    For a duplicate key, the newest source (the one with the lowest rank) wins.
    """
    if len(parts) == 1:
        return parts[0][1]
    joined: dict[bytes, Any] = {}
    parts.sort(key=_rank, reverse=True)
    for _, (keys, values) in parts:
        joined.update(zip(keys, values, strict=True))
    ordered = sorted(joined)
    return ordered, list(map(joined.__getitem__, ordered))


def _rank(part: tuple[int, Slice]) -> int:
    return part[0]
