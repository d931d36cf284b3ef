"""Divides a number of concurrent tasks among the consumers of several queues. Pure.

Rules:
    1. A record starts only in a free slot. Otherwise its queue waits, and the record returns to the
       broker like any prefetched one, so that another member can run it.
    2. A free slot goes to the waiting queue with the fewest running tasks; among equals, to the one
       that has waited longest.
    3. That queue gets a short time to fetch again, so a nearer broker's queue cannot starve it.
    4. A queue that does not wait fetches even without a free slot, to learn whether it has records.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._queue.demand import Run


class Slots:
    """The limit that the runs of one event loop share."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._wakes: dict[Run, Callable[[], None]] = {}
        self._waiting: dict[Run, float] = {}  # with the time at which it was offered a slot

    def add(self, run: Run, wake: Callable[[], None]) -> None:
        """Register a run; ``wake`` makes its consumer plan again."""
        self._wakes[run] = wake

    def is_waiting(self, run: Run) -> bool:
        """Whether a run has asked for a slot, and has not used it yet."""
        return run in self._waiting

    def share(self) -> float:
        """The number of slots that a queue with a backlog can expect."""
        return self._count / max(sum(bool(e.active) or e in self._waiting for e in self._wakes), 1)

    def demand(self, run: Run) -> int:
        """The number of tasks for which a run should fetch records."""
        if run in self._waiting and run not in self._offered():
            return 0
        return max(self._free_count(), 1)

    def request(self, run: Run) -> bool:
        """Note that a run has records; return whether it may start a task now."""
        self._waiting.setdefault(run, math.inf)
        return run in self._offered()

    def withdraw(self, run: Run) -> None:
        """End a run's wait."""
        self._waiting.pop(run, None)

    def offer(self, now: float) -> None:
        """Wake the runs whose turn has come. Call this after a task has begun or ended."""
        offered = self._offered()
        for run, since in self._waiting.items():
            self._waiting[run] = min(since, now) if run in offered else math.inf
        for run in offered:
            self._wakes[run]()

    def expire(self, run: Run, now: float, fetch_s: float) -> float:
        """Pass on a slot that a run has not used within ``fetch_s``; return when to check again."""
        if run not in self._offered():
            return math.inf
        since = self._waiting[run] = min(self._waiting[run], now)
        if now < since + fetch_s:
            return since + fetch_s
        self.withdraw(run)
        self.offer(now)
        return math.inf

    def _free_count(self) -> int:
        return self._count - sum(len(each.active) for each in self._wakes)

    def _offered(self) -> list[Run]:
        return sorted(self._waiting, key=lambda each: len(each.active))[: self._free_count()]
