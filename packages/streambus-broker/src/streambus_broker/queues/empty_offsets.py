"""The offsets ahead of a queue's cursor that hold no job. Pure.

They are transaction markers, aborted records and gaps. Retention may delete them before the cursor
arrives, and the log then cannot tell them from lost jobs.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right

_RANGES_MAX = 20_000


class EmptyOffsets:
    """Ascending ranges of offsets without jobs.

    Attributes:
        known_to: The ranges are complete up to this offset.
    """

    def __init__(self) -> None:
        self.known_to = 0
        # Each range's end, and the number of empty offsets up to it. The first is only an origin.
        self._stops, self._totals = array("q", [0]), array("q", [0])

    def is_full(self) -> bool:
        """Whether further ranges must wait for `drop_before`."""
        return len(self._stops) > _RANGES_MAX

    def extend(self, stop: int, *, is_empty: bool) -> None:
        """Classify the offsets from `known_to` up to ``stop``, if there are any."""
        if stop > self.known_to:
            if is_empty:
                self._stops.append(stop)
                self._totals.append(self._totals[-1] + stop - self.known_to)
            self.known_to = stop

    def drop_before(self, cursor: int) -> None:
        """Forget the ranges that the cursor has passed."""
        passed = bisect_right(self._stops, cursor) - 1
        del self._stops[:passed], self._totals[:passed]
        self.known_to = max(self.known_to, cursor)

    def count(self, start: int, stop: int) -> int:
        """Count the known empty offsets in a range that begins at or after the cursor."""
        return self._count_before(stop) - self._count_before(start)

    def _count_before(self, offset: int) -> int:
        if (index := bisect_right(self._stops, offset)) == len(self._stops):
            return self._totals[-1]
        return max(self._totals[index - 1], self._totals[index] - (self._stops[index] - offset))
