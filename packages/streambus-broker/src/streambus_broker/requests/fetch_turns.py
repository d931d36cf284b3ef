"""Shares the event loop between consumers' fetches and all other work.

One append may wake many consumers, and one fetch may read a long backlog. Meanwhile producers would
wait, and so would the thread that syncs their records, which needs the interpreter lock. So all
sessions together read for one slice, and then queue for the next loop iteration. The slice grows
with the time that was left to other work, so that producers cannot starve consumers either.

A backlog reader would save up a long slice between its requests. So its slice depends only on the
time for which it has just queued.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_broker.partitions.node import Node

_SLICE_S_MIN = 0.0005
_SLICE_S_MAX = 0.020
_PAUSE_S = 0.002
_RECENT_S = 0.1


def backlog_slice_s(queued_s: float) -> float:
    """How long a fetch may go on reading from storage, after it has queued for ``queued_s``."""
    return max(queued_s / 2, _SLICE_S_MIN)


class FetchScheduler:
    """The queue of fetches that have partitions to read."""

    def __init__(self, node: Node) -> None:
        self._remaining_s = _SLICE_S_MIN
        self._paused_s = node.steady_s()  # when a fetch last stopped reading
        self._is_running = False
        self._node = node
        self._queue: deque[Callable[[], None]] = deque()
        self._is_scheduled = False
        self._sequence = -1  # the data tree's sequence number at the last backlog read
        self._written_s = 0.0

    def begin(self) -> float | None:
        """Return the time until which a fetch may read; None if it has to queue. Call `end`."""
        now_s = self._node.steady_s()
        if not self._is_running:
            if self._queue:
                return None
            self._refill(now_s)
        return now_s + self._remaining_s if self._remaining_s > 0 else None

    def end(self, stop_s: float) -> None:
        """Charge a fetch's time to the slice; ``stop_s`` is the result of `begin`."""
        self._paused_s = self._node.steady_s()
        self._remaining_s = stop_s - self._paused_s

    def _refill(self, now_s: float) -> None:
        earned_s = (now_s - self._paused_s) / 2
        self._remaining_s, self._paused_s = min(self._remaining_s + earned_s, _SLICE_S_MAX), now_s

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
            self._node.loop.call_soon(self._run)

    def _run(self) -> None:
        self._refill(self._node.steady_s())
        self._remaining_s, self._is_running = max(self._remaining_s, _SLICE_S_MIN), True
        while self._queue and self._remaining_s > 0:
            self._queue.popleft()()
        self._is_scheduled = self._is_running = False
        self._node.server.flush_dirty()
        if self._queue:
            self._schedule()
