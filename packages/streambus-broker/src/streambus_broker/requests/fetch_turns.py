"""Shares the event loop between consumers' fetches and all other work.

One append may wake many consumers, and one fetch may read a long backlog. Meanwhile producers would
wait, and so would the thread that syncs their records, which needs the interpreter lock. So all
sessions together read for one short slice in each loop iteration, and queue for the next slice. The
more time other work took before a slice, the longer the slice is, so that producers cannot starve
consumers either.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from streambus_broker.network.calls import TIME_SLICE_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_broker.partitions.node import Node

_SLICE_S_MIN = 0.0005
_PAUSE_S = 0.002
_RECENT_S = 0.1


class FetchScheduler:
    """The queue of fetches that have partitions to read.

    Attributes:
        remaining_s: The seconds left in the current time slice. Each fetch subtracts the time it
            used, and is queued if no time is left.
    """

    def __init__(self, node: Node) -> None:
        self.remaining_s = _SLICE_S_MIN
        self._node = node
        self._queue: deque[Callable[[], None]] = deque()
        self._is_scheduled = False
        self._sequence = -1  # the data tree's sequence number at the last backlog read
        self._written_s = 0.0

    def add(self, resume: Callable[[], None]) -> None:
        """Queue a fetch: call ``resume`` in a later time slice."""
        self._queue.append(resume)
        self._schedule()

    def add_backlog(self, resume: Callable[[], None]) -> None:
        """Queue a fetch that reads older records from storage; it is delayed during writes."""
        node = self._node
        now_s, sequence = node.steady_s(), node.store.tree.last_sequence
        if sequence != self._sequence:
            self._sequence, self._written_s = sequence, now_s
        if now_s - self._written_s < _RECENT_S:
            node.loop.call_later(_PAUSE_S, self.add, resume)
        else:
            self.add(resume)

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._node.loop.call_soon(self._run, self._node.steady_s())

    def _run(self, scheduled_s: float) -> None:
        others_s = self._node.steady_s() - scheduled_s
        self.remaining_s = min(max(others_s / 2, _SLICE_S_MIN), TIME_SLICE_S)
        while self._queue and self.remaining_s > 0:
            self._queue.popleft()()
        self._is_scheduled = False
        self._node.server.flush_dirty()
        if self._queue:
            self._schedule()
