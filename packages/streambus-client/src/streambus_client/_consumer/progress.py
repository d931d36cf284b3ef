"""Which records of a partition are finished, and so can be committed. Pure.

Records are delivered in the order of their offsets and finished in any order. A commit holds the
first unfinished offset, and the finished ranges beyond it. The partition's next owner skips those
ranges. So a commit lists all ranges that contain a record, or it fails.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from itertools import islice
from typing import TYPE_CHECKING

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

UNKNOWN = -1
"""The placeholder position of a partition whose start offset has not been resolved yet."""
PARTITION_RANGES = 1000
"""The number of finished ranges that every coordinator stores for each partition."""
SHARED_RANGES_MAX = 50_000
"""The coordinator's limit on the ranges of all partitions that exceed `PARTITION_RANGES`."""


class Committable(NamedTuple):
    """The progress to commit: the first unfinished offset, and any finished ranges after it."""

    offset: int
    finished: tuple[tuple[int, int], ...]


class Progress:
    """The progress in one partition while a member owns it.

    Args:
        offset: The next offset to be delivered; `UNKNOWN` until ``reset``.
        finished: Already finished ranges beyond that offset, ascending.
        on_change: Called before each change that a commit may have to store.

    Attributes:
        done_to: All records below this offset are finished.
        delivered_to: All existing records below this offset have been delivered.
        rewound: Whether the program has rewound to before an offset that may be committed.
    """

    __slots__ = (
        "_bounds",
        "_committed",
        "_is_in_doubt",
        "_maybe_committed_to",
        "_on_change",
        "_processed_to",
        "delivered_to",
        "done_to",
        "rewound",
    )

    def __init__(
        self,
        offset: int,
        finished: tuple[tuple[int, int], ...] = (),
        on_change: Callable[[], object] = lambda: None,
    ) -> None:
        self._on_change = on_change
        self.done_to = self.delivered_to = offset
        self.rewound = False
        self._bounds = [bound for each in finished for bound in each]  # start, stop, start ...
        self._committed = Committable(offset, finished)
        self._maybe_committed_to = offset  # the highest offset that may have been committed
        self._is_in_doubt = False  # whether an unconfirmed commit may replace `_committed`
        self._processed_to = finished[-1][1] if finished else 0  # later ranges have no records

    def has_finished_from(self, offset: int) -> bool:
        """Whether any record at or after an offset is finished already."""
        return offset < (self._bounds[-1] if self._bounds else self.done_to)

    @property
    def has_ranges(self) -> bool:
        """Whether any records after the first unfinished record are already finished."""
        return bool(self._bounds)

    @property
    def is_stored(self) -> bool:
        """Whether the group has an offset for the partition."""
        return self._committed.offset != UNKNOWN

    def _ranges(self) -> tuple[tuple[int, int], ...]:
        if not self._bounds:
            return ()
        count = bisect_left(self._bounds, self._processed_to)
        bounds = self._bounds[: count + count % 2]
        return tuple(zip(bounds[::2], bounds[1::2], strict=True))

    def reset(self, offset: int) -> None:
        """Restart at another offset, which may be `UNKNOWN`; earlier progress is forgotten."""
        self._on_change()
        self._maybe_committed_to = max(self._maybe_committed_to, self.done_to)
        self.rewound = UNKNOWN < offset < self._maybe_committed_to
        self.done_to = self.delivered_to = offset
        self._bounds, self._processed_to = [], 0

    def seek(self, offset: int) -> None:
        """Move to another offset; unfinished records before that offset stay unfinished."""
        if offset <= self.done_to or self.done_to == self.delivered_to:
            self.reset(offset)
            return
        kept = bisect_left(self._bounds, offset)
        self._bounds[kept:] = [offset] * (kept % 2)
        self.undo_delivery(offset)
        self._processed_to = offset
        self.deliver_range(offset, offset)

    def deliver_range(self, start: int, stop: int) -> None:
        """Mark the records from ``start`` to ``stop`` (exclusive) as delivered.

        Offsets between the previously delivered record and ``start`` have no records, and count as
        finished.
        """
        self._on_change()
        if start > self.delivered_to:
            processed_to = self._processed_to
            self.mark_done(self.delivered_to, start)
            self._processed_to = processed_to
        if stop > self.delivered_to:
            self.delivered_to = stop

    def deliver(self, offsets: Sequence[int]) -> None:
        """Mark the records at these ascending offsets as delivered."""
        start, stop = offsets[0], offsets[-1] + 1
        if self.done_to == UNKNOWN:
            self.reset(start)
        if stop - start == len(offsets):
            self.deliver_range(start, stop)
        else:  # the log has gaps
            for offset in offsets:
                self.deliver_range(offset, offset + 1)

    def undo_delivery(self, offset: int) -> None:
        """Undo the delivery of records from this offset on: they never reached the program."""
        self.delivered_to = max(min(self.delivered_to, offset), self.done_to)

    def after(self, spans: Iterable[tuple[int, int]]) -> Committable:
        """Return what could be committed if these records were finished, without side effects."""
        ahead = Progress(self.done_to)
        ahead._bounds, ahead._processed_to = self._bounds.copy(), self._processed_to
        for start, stop in spans:
            ahead.mark_done(start, stop)
        return Committable(ahead.done_to, ahead._ranges())

    def rewind(self) -> int:
        """Rewind to the first unfinished record, and return its offset."""
        self.delivered_to = self.done_to
        return self.done_to

    def is_finished(self, offset: int) -> bool:
        """Whether an upcoming record is already finished, by this member or another."""
        return offset < self.done_to or bisect_right(self._bounds, offset) % 2 == 1

    def covers(self, start: int, stop: int) -> bool:
        """Whether all records from ``start`` to ``stop`` (exclusive) are finished."""
        index = bisect_right(self._bounds, start)
        return stop <= self.done_to or (index % 2 == 1 and stop <= self._bounds[index])

    def mark_done(self, start: int, stop: int) -> None:
        """Mark the records from ``start`` to ``stop`` (exclusive) as finished."""
        self._on_change()
        if stop <= start or stop <= self.done_to:
            return
        bounds = self._bounds
        if not bounds and start <= self.done_to and stop <= self.delivered_to:  # finished in order
            self.done_to = stop
            return
        if stop > self._processed_to:
            self._processed_to = stop
        last = bisect_right(bounds, stop)  # an odd index lies within a range, which is merged
        if last % 2:
            stop, last = bounds[last], last + 1
        if start <= self.done_to:
            self.done_to, bounds[:last] = stop, ()
            self.delivered_to = stop if stop > self.delivered_to else self.delivered_to
        else:
            first = bisect_left(bounds, start)
            bounds[first:last] = (stop,) if first % 2 else (start, stop)

    def committable(self) -> Committable | None:
        """The progress to commit; None if it is committed already or still unknown."""
        if self.done_to == UNKNOWN:
            return None
        now = Committable(self.done_to, self._ranges())
        return None if now == self._committed and not (self.rewound or self._is_in_doubt) else now

    def reduced(self, ready: Committable) -> Committable:
        """Return as much of ``ready`` as a coordinator always accepts; no stored range is lost."""
        ranges, starts = ready.finished, [start for start, _ in ready.finished]
        kept = {bisect_right(starts, start) - 1 for start, _ in self._committed.finished} - {-1}
        others = (index for index in range(len(ranges)) if index not in kept)
        added = list(islice(others, max(0, PARTITION_RANGES - len(kept))))
        return Committable(ready.offset, tuple(ranges[index] for index in sorted((*kept, *added))))

    def on_commit_sent(self) -> None:
        """Record a commit that may be stored at any time, until a later one is confirmed."""
        self._is_in_doubt = True

    def on_committed(self, stored: Committable) -> None:
        """Record a successful commit."""
        self._on_change()
        self._committed, self._maybe_committed_to = stored, stored.offset
        self._is_in_doubt = False
        self.rewound = self.rewound and self.done_to < stored.offset
