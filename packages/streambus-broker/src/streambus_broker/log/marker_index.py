"""Counts the offsets of a log that hold markers instead of records, for consumer lag. Pure.

The log is divided into spans, each with its number of markers. Appends keep the index current, so
nothing is read for a consumer near the end, or in a log without markers. Old spans are merged to
bound the memory. A span's count is unknown if the span was written before the broker started, or if
a query begins or ends inside a merged span. The caller then reads the span's batch headers, and
stores the count with `fill`.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

SPANS_MAX = 512
_UNMERGED = SPANS_MAX // 4


class MarkerIndex:
    """Counts one log's control batches (markers) by offset range, for computing consumer lag.

    Args:
        known_from: Every marker from this offset on will be passed to `add`.
    """

    __slots__ = ("_bounds", "_counts")

    def __init__(self, known_from: int = 0) -> None:
        # Span i is _bounds[i] to _bounds[i + 1]. There is no marker after the last span.
        self._bounds = [0, known_from] if known_from else [0]
        self._counts: list[int | None] = [None] if known_from else []

    def add(self, offset: int) -> None:
        """Record a marker at the end of the log."""
        self.truncate(offset)
        if offset > self._bounds[-1]:
            self._bounds.append(offset)
            self._counts.append(0)
        self._bounds.append(offset + 1)
        self._counts.append(1)
        self._merge()

    def truncate(self, offset: int) -> None:
        """Forget the markers from an offset on."""
        if offset < self._bounds[-1]:
            index = self._split(offset)
            del self._bounds[index + 1 :], self._counts[index:]

    def count(self, start: int, stop: int) -> int:
        """Count the indexed markers in an offset range; exact if `first_unknown` returns None."""
        first, last = bisect_left(self._bounds, start), bisect_right(self._bounds, stop) - 1
        return sum(filter(None, self._counts[first:last]))

    def first_unknown(self, start: int, stop: int) -> tuple[int, int] | None:
        """The first part of a range that has to be read before `count` is exact."""
        bounds = self._bounds
        for index in range(bisect_right(bounds, start) - 1, len(self._counts)):
            low, high, count = bounds[index], bounds[index + 1], self._counts[index]
            if max(low, start) >= stop:
                break
            if count is None or (count and (low < start or stop < high)):
                return max(low, start), min(high, stop)
        return None

    def fill(self, start: int, stop: int, count: int) -> None:
        """Record the number of markers in the beginning of a range from `first_unknown`."""
        self._merge()
        first, last = self._split(start), self._split(stop)
        del self._bounds[first + 1 : last]
        self._counts[first:last] = [count]

    def _split(self, offset: int) -> int:
        """Split the indexed ranges at ``offset``, and return the index of that boundary."""
        index = bisect_left(self._bounds, offset)
        if self._bounds[index] != offset:
            self._bounds.insert(index, offset)
            self._counts[index - 1 : index] = [0 if self._counts[index - 1] == 0 else None] * 2
        return index

    def _merge(self) -> None:
        """If there are too many indexed ranges, merge older ones to at least halve the count."""
        if len(self._counts) <= SPANS_MAX:
            return
        length_max = 2 * (self._bounds[-1] - self._bounds[1]) // _UNMERGED
        bounds, counts = self._bounds[:2], self._counts[:1]
        for high, count in zip(self._bounds[2:-_UNMERGED], self._counts[1:-_UNMERGED], strict=True):
            if high - bounds[-2] <= length_max:
                bounds[-1] = high
                counts[-1] = None if count is None or counts[-1] is None else counts[-1] + count
            else:
                bounds.append(high)
                counts.append(count)
        self._bounds[:-_UNMERGED], self._counts[:-_UNMERGED] = bounds, counts


def subtract_ranges(
    start: int, stop: int, finished: Iterable[tuple[int, int]]
) -> list[tuple[int, int]]:
    """The parts of a range outside the ascending ``finished`` ranges."""
    ranges = []
    for low, high in (*finished, (stop, stop)):
        if start < min(low, stop):
            ranges.append((start, min(low, stop)))
        start = max(start, low, high)
    return ranges
