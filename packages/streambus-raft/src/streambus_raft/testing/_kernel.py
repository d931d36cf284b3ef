"""Virtual time: a heap of events that run one after another, without threads or waiting."""

from __future__ import annotations

from heapq import heappop, heappush
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable


EVENTS_MAX = 300_000
"""Maximum events per simulation; exceeding this limit indicates an infinite loop."""


class EndlessError(AssertionError):
    """The simulation is in an infinite loop of events."""


class Kernel:
    """Runs events in time order, and simultaneous events in scheduling order."""

    def __init__(self) -> None:
        self.now = 0.0
        """Seconds since the simulation began."""
        self.events = 0
        """How many events have run."""
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._scheduled_count = 0

    def after(self, delay: float, action: Callable[..., None], *arguments: Any) -> None:
        """Call ``action`` in ``delay`` seconds, 0 or more."""
        self._scheduled_count += 1
        heappush(self._heap, (self.now + delay, self._scheduled_count, action, arguments))

    def run_until(self, time: float) -> None:
        """Run all events up to ``time``, and advance the clock to it."""
        heap = self._heap
        while heap and heap[0][0] <= time:
            self.now, _, action, arguments = heappop(heap)
            self.events += 1
            if self.events > EVENTS_MAX:
                raise EndlessError(f"still running after {EVENTS_MAX} events, at {self.now:.3f} s")
            action(*arguments)
        self.now = time
