"""Event loop lag, measured as the delay of a periodic timer."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

_BUSY_INTERVAL_S, _IDLE_INTERVAL_S = 0.1, 1.0
_IDLE_BYTES_PER_S = 16 * 1024
"""The request rate below which a broker is idle; three idle brokers exchange less than this."""
_RECENT_S = 10.0


class LoopLag:
    """Measures event loop lag with a timer that fires every 100 ms, or every second when idle.

    The attributes are plain numbers, read when metrics are scraped.

    Attributes:
        ticks: How often the timer has fired.
        total_s: The total lag, in seconds.
        recent_max_s: The maximum lag of the last ten to twenty seconds.
    """

    def __init__(self, steady_s: Callable[[], float]) -> None:
        self._steady_s = steady_s
        self.ticks = 0
        self.total_s = 0.0
        self.recent_max_s = 0.0
        self._window_max_s = 0.0
        self._last_tick_s = self._steady_s()

    def since_tick_s(self) -> float:
        """Seconds since the timer last fired; callable from any thread."""
        return self._steady_s() - self._last_tick_s

    async def watch(
        self, received_bytes: Callable[[], int], each_second: Callable[[], None]
    ) -> None:
        """Measure the lag until cancelled.

        Args:
            received_bytes: Returns the total request bytes received so far.
            each_second: Called about once a second.
        """
        loop = asyncio.get_running_loop()
        interval_s = _BUSY_INTERVAL_S
        second_s = window_s = loop.time()
        before = received_bytes()
        while True:
            due_s = loop.time() + interval_s
            await asyncio.sleep(interval_s)
            now_s = loop.time()
            lag_s = max(0.0, now_s - due_s)
            self._last_tick_s = self._steady_s()
            self.ticks += 1
            self.total_s += lag_s
            self._window_max_s = max(self._window_max_s, lag_s)
            self.recent_max_s = max(self.recent_max_s, lag_s)
            if now_s - window_s >= _RECENT_S:
                window_s = now_s
                self.recent_max_s, self._window_max_s = self._window_max_s, 0.0
            received = received_bytes()
            is_idle = received - before < _IDLE_BYTES_PER_S * interval_s
            interval_s, before = _IDLE_INTERVAL_S if is_idle else _BUSY_INTERVAL_S, received
            if now_s - second_s >= 0.95:
                second_s = now_s
                each_second()
