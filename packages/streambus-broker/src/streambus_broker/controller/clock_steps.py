"""The steps of the cluster's wall clock, so that a step back prolongs no wait. Pure."""

from __future__ import annotations

from collections import deque

TOLERANCE_MS = 5_000
"""Two times agree if they differ by no more than this."""
_PERIODS_MAX = 16


class ClockSteps:
    """Remembers the periods between the latest steps of a clock.

    Attributes:
        total_ms: The sum of all steps; a step back is negative.
    """

    def __init__(self) -> None:
        self.total_ms = self._since_ms = self._now_ms = 0
        self._offset_ms: int | None = None
        self._periods: deque[tuple[range, int]] = deque(maxlen=_PERIODS_MAX)  # times and total

    def observe(self, steady_ms: int, offset_ms: int | None) -> None:
        """Record the monotonic time, and the clock's offset from it; None for the last offset."""
        if offset_ms is None:
            self._now_ms = steady_ms + (self._offset_ms or 0)
            return
        former_ms, self._offset_ms, self._now_ms = self._offset_ms, offset_ms, steady_ms + offset_ms
        if former_ms is not None and abs(offset_ms - former_ms) > TOLERANCE_MS:
            self._periods.appendleft((range(self._since_ms, steady_ms + former_ms), self.total_ms))
            self.total_ms += offset_ms - former_ms
            self._since_ms = self._now_ms - TOLERANCE_MS  # producers may have seen the step first

    def setback_since_ms(self, timestamp_ms: int) -> int:
        """How far the clock has stepped back since it showed a time that is in the future again."""
        if timestamp_ms > self._now_ms + TOLERANCE_MS:
            for times_ms, total_ms in self._periods:
                if timestamp_ms in times_ms:
                    back_ms = total_ms - self.total_ms
                    return back_ms if back_ms > TOLERANCE_MS else 0
        return 0
