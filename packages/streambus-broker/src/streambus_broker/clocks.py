"""Clocks for a broker inside a test that mocks the time with freezegun or time-machine."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client.runtime.clocks import monotonic, perf_counter, perf_counter_ns, unmocked_ms

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = ["TickingClock", "monotonic", "perf_counter", "perf_counter_ns", "unmocked_ms"]


class TickingClock:
    """Follows a wall clock, and advances by itself while that is frozen, so that backoffs end."""

    def __init__(self, clock_ms: Callable[[], int]) -> None:
        self._clock_ms = clock_ms
        self._last = -1, 0.0  # a reading, and the monotonic time of its first occurrence

    def now_ms(self) -> int:
        """The time in milliseconds since 1970. Safe from any thread."""
        (last_ms, since_s), now_s, read_ms = self._last, monotonic(), self._clock_ms()
        if read_ms == last_ms:
            return read_ms + int((now_s - since_s) * 1000)
        self._last = read_ms, monotonic()
        return read_ms
