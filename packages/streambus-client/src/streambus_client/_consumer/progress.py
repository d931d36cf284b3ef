"""Which records of a partition are finished, and so can be committed. Pure.

Records are delivered in the order of their offsets and finished in any order. A commit holds the
first unfinished offset, and the finished ranges beyond it. The partition's next owner skips those
ranges.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

UNKNOWN = -1
"""The position before the start of a partition was resolved to an offset."""
RANGES_MAX = 500
"""The most ranges in one commit; records in further ranges would be delivered again."""


class Committable(NamedTuple):
    """The next offset to be read, and the ranges beyond it that are finished."""

    offset: int
    finished: tuple[tuple[int, int], ...]


class Progress:
    """The progress in one partition while a member owns it.

    Args:
        offset: The next offset to be delivered; `UNKNOWN` until ``begin``.
        finished: Already finished ranges beyond that offset, ascending.
        on_change: Called before each change that a commit may have to store.

    Attributes:
        done_to: Everything below this is finished.
        handed_to: Everything below this was delivered, or does not exist.
        rewound: Whether the program has rewound to before an offset that may be committed.
    """

    __slots__ = (
        "_committed",
        "_finished",
        "_on_change",
        "_reached",
        "done_to",
        "handed_to",
        "rewound",
    )

    def __init__(
        self,
        offset: int,
        finished: tuple[tuple[int, int], ...] = (),
        on_change: Callable[[], object] = lambda: None,
    ) -> None:
        self._on_change = on_change
        self.done_to = self.handed_to = offset
        self.rewound = False
        self._finished = [*finished]
        self._committed = Committable(offset, finished)
        self._reached = offset  # an unanswered commit may have stored an offset up to this

    @property
    def has_ranges(self) -> bool:
        """Whether records beyond the next one are finished already."""
        return bool(self._finished)

    def begin(self, offset: int) -> None:
        """Restart at another offset, which may be `UNKNOWN`; earlier progress is forgotten."""
        self._on_change()
        self._reached = max(self._reached, self.done_to)
        self.rewound = UNKNOWN < offset < self._reached
        self.done_to = self.handed_to = offset
        self._finished = []

    def move(self, offset: int) -> None:
        """Move to another offset; unfinished records before that offset stay unfinished."""
        if offset <= self.done_to or self.done_to == self.handed_to:
            self.begin(offset)
            return
        self._finished = [(low, min(high, offset)) for low, high in self._finished if low < offset]
        self.take_back(offset)
        self.hand(offset, offset)

    def hand(self, start: int, stop: int) -> None:
        """Mark the records from ``start`` to ``stop`` (exclusive) as delivered.

        Offsets between the last record and this one do not exist, and count as finished.
        """
        self._on_change()
        if start > self.handed_to:
            self.done(self.handed_to, start)
        if stop > self.handed_to:
            self.handed_to = stop

    def deliver(self, offsets: Sequence[int]) -> None:
        """Mark the records at these ascending offsets as delivered."""
        start, stop = offsets[0], offsets[-1] + 1
        if self.done_to == UNKNOWN:
            self.begin(start)
        if stop - start == len(offsets):
            self.hand(start, stop)
        else:  # the log has gaps
            for offset in offsets:
                self.hand(offset, offset + 1)

    def take_back(self, offset: int) -> None:
        """Undo the delivery of records from this offset on: they never reached the program."""
        self.handed_to = max(min(self.handed_to, offset), self.done_to)

    def after(self, spans: Iterable[tuple[int, int]]) -> Committable:
        """The commit that finishing these records would allow; changes nothing."""
        ahead = Progress(self.done_to, tuple(self._finished))
        for start, stop in spans:
            ahead.done(start, stop)
        return Committable(ahead.done_to, tuple(ahead._finished[:RANGES_MAX]))

    def go_back(self) -> int:
        """Rewind to the first unfinished record, and return its offset."""
        self.handed_to = self.done_to
        return self.done_to

    def is_finished(self, offset: int) -> bool:
        """Whether an upcoming record is already finished, by this member or another."""
        if offset < self.done_to:
            return True
        place = bisect_left(self._finished, (offset + 1,)) - 1
        return place >= 0 and offset < self._finished[place][1]

    def done(self, start: int, stop: int) -> None:
        """Mark the records from ``start`` to ``stop`` (exclusive) as finished."""
        self._on_change()
        if start == self.done_to < stop <= self.handed_to and not self._finished:
            self.done_to = stop
            return
        start = max(start, self.done_to)
        if start >= stop:
            return
        ranges = self._finished
        first = bisect_left(ranges, (start,))
        if first > 0 and ranges[first - 1][1] >= start:
            first -= 1
        last = first
        while last < len(ranges) and ranges[last][0] <= stop:
            last += 1
        if first < last:
            start, stop = min(start, ranges[first][0]), max(stop, ranges[last - 1][1])
        ranges[first:last] = [(start, stop)]
        if ranges[0][0] <= self.done_to:
            self.done_to = ranges.pop(0)[1]
            self.handed_to = max(self.handed_to, self.done_to)

    def committable(self) -> Committable | None:
        """The progress to commit; None if it is committed already or still unknown."""
        if self.done_to == UNKNOWN:
            return None
        now = Committable(self.done_to, tuple(self._finished[:RANGES_MAX]))
        return None if now == self._committed and not self.rewound else now

    def committed(self, stored: Committable) -> None:
        """Record a successful commit."""
        self._on_change()
        self._committed, self._reached = stored, stored.offset
        self.rewound = self.rewound and self.done_to < stored.offset
