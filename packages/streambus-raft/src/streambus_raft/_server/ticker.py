"""Converts time into ticks, and wakes up only for ticks that cause work.

Most ticks only advance counters: a follower in contact with its leader is idle for a whole election
timeout. These *quiet* ticks are delivered together, at the next event or the next tick that causes
work, so an idle node sleeps.

After a process pause, messages from peers may be waiting in the sockets. A follower therefore gets
one extra tick to read them before it campaigns.
"""

from __future__ import annotations

from math import floor
from typing import TYPE_CHECKING

from streambus_raft._event_loop import Signal

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_raft._event_loop import EventLoop
    from streambus_raft._server.driver import Driver

_TIMER_TOLERANCE = 0.05
"""The fraction of a tick by which a timer may fire early, because event loops round times."""


class Ticker:
    """Converts elapsed time into ticks of the core.

    Args:
        driver: Gets the ticks.
        loop: The event loop.
        clock: The clock used for leases.
        tick_seconds: The length of a tick.
    """

    def __init__(
        self, driver: Driver, loop: EventLoop, clock: Callable[[], float], tick_seconds: float
    ) -> None:
        self._driver = driver
        self._loop = loop
        self._clock = clock
        self._tick_seconds = tick_seconds
        self._next_tick_at = loop.time() + tick_seconds
        """The end time of the first tick not yet delivered to the driver."""
        self._wakes_at = 0.0
        self._wakeup = Signal(loop)

    async def run(self) -> None:
        """Deliver ticks to the driver until cancelled."""
        while True:
            self._wakes_at = self._next_wakeup_time()
            await self._loop.wait(self._wakeup, self._wakes_at - self._loop.time())
            if self.catch_up():
                self._next_tick_at += self._tick_seconds
                self._driver.tick(self._clock())

    def catch_up(self) -> bool:
        """Advance over elapsed idle ticks; return whether a tick that causes work is due.

        Call before handling a message, so that the message takes effect at the current tick.
        """
        elapsed = (
            floor((self._loop.time() - self._next_tick_at) / self._tick_seconds + _TIMER_TOLERANCE)
            + 1
        )
        if elapsed <= 0:
            return False
        quiet = self._driver.quiet_ticks()
        self._next_tick_at += min(elapsed, quiet) * self._tick_seconds
        self._driver.advance_idle_ticks(self._clock(), min(elapsed, quiet))
        if elapsed > quiet + 1:  # the process was paused, or the loop is late
            self._next_tick_at = self._loop.time()
            if quiet and not self._driver.core.leads:
                self._next_tick_at += self._tick_seconds
                return False
        return elapsed > quiet

    def reschedule(self) -> None:
        """Wake earlier if the next tick that causes work is now due sooner."""
        threshold = self._wakes_at - self._tick_seconds / 2
        if (
            self._next_tick_at < threshold and self._next_wakeup_time() < threshold
        ):  # a busy node wakes for every tick
            self._wakeup.set()

    def _next_wakeup_time(self) -> float:
        return self._next_tick_at + self._driver.quiet_ticks() * self._tick_seconds
