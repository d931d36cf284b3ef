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
from typing import TYPE_CHECKING, Any, NamedTuple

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


class _Head:
    """An open source and its current slice, of which [low, high) is unconsumed."""

    __slots__ = ("high", "keys", "low", "rank", "slices", "values")

    def __init__(self, rank: int, slices: Iterator[Slice]) -> None:
        self.rank = rank
        self.slices = slices
        self.low = self.high = 0

    def fill(self) -> bool:
        """Fetch the next slice if the current one is exhausted; False if there is none."""
        while self.low >= self.high:
            following = next(self.slices, None)
            if following is None:
                return False
            self.keys, self.values = following
            self.low, self.high = 0, len(self.keys)
        return True

    def take(self, low: int, high: int) -> Slice:
        """Return part of the slice, avoiding a copy if the whole slice is requested."""
        if low == 0 and high == len(self.keys):
            return self.keys, self.values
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
    heads: list[_Head] = []
    while waiting or heads:
        edge = _edge(heads, reverse=reverse)
        while waiting:
            rank, source = waiting[-1]
            if edge is not None and (source.upper <= edge if reverse else source.lower > edge):
                break
            del waiting[-1]
            head = _Head(rank, source.begin())
            if head.fill():
                heads.append(head)
                own = head.keys[0 if reverse else -1]
                if edge is None or (own > edge if reverse else own < edge):
                    edge = own
        if edge is None:
            return
        if len(heads) == 1 and not waiting:
            head = heads[0]
            yield head.take(head.low, head.high)
            yield from head.slices
            return
        yield _join(step(heads, edge))
        heads = [head for head in heads if head.low < head.high or head.fill()]


def _lower(ranked: tuple[int, Source]) -> bytes:
    return ranked[1].lower


def _upper(ranked: tuple[int, Source]) -> bytes:
    return ranked[1].upper


def _edge(heads: list[_Head], *, reverse: bool) -> bytes | None:
    """Return the key up to which the current slices can be merged: their smallest last key.

    In reverse, return their greatest first key. Return None if no source is open.
    """
    if reverse:
        return max([head.keys[head.low] for head in heads], default=None)
    return min([head.keys[head.high - 1] for head in heads], default=None)


def _step_forward(heads: list[_Head], edge: bytes) -> list[tuple[int, Slice]]:
    """Consume the entries with keys up to ``edge`` from every open source."""
    parts: list[tuple[int, Slice]] = []
    for head in heads:
        cut = bisect_right(head.keys, edge, head.low, head.high)
        if cut > head.low:
            parts.append((head.rank, head.take(head.low, cut)))
            head.low = cut
    return parts


def _step_back(heads: list[_Head], edge: bytes) -> list[tuple[int, Slice]]:
    """Consume the entries with keys at or after ``edge`` from every open source."""
    parts: list[tuple[int, Slice]] = []
    for head in heads:
        cut = bisect_left(head.keys, edge, head.low, head.high)
        if cut < head.high:
            parts.append((head.rank, head.take(cut, head.high)))
            head.high = cut
    return parts


def _join(parts: list[tuple[int, Slice]]) -> Slice:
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
