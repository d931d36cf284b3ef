"""How far the copy of one partition is behind its source. Pure.

A time lag of N seconds means that the copy has committed everything that the source had committed N
seconds ago. The lag is measured on this broker's monotonic clock, and grows while the source is
unreachable.
"""

from __future__ import annotations

from collections import deque

UNKNOWN = -1
_SAMPLES_MAX = 64


class LagTracker:
    """Tracks how far one partition's copy is behind its source.

    Args:
        caught_up_s: An estimate of when the copy was last caught up, on the monotonic clock.

    Attributes:
        behind_bytes: Bytes that the source had not sent at its last response; UNKNOWN before the
            first response.
        measured: Whether the copy has caught up at least once, so that the time lag is measured
            instead of estimated from ``caught_up_s``.
    """

    def __init__(self, caught_up_s: float) -> None:
        self.behind_bytes = UNKNOWN
        self.measured = False
        self._source_end = UNKNOWN
        self._caught_up_s = caught_up_s
        self._samples: deque[tuple[int, float]] = deque()

    def observe(self, source_end: int, behind_bytes: int, requested_s: float) -> None:
        """Record the source's high watermark, fetched by a request sent at ``requested_s``."""
        self._source_end, self.behind_bytes = source_end, behind_bytes
        if self._samples and self._samples[-1][0] == source_end:
            self._samples.pop()
        elif len(self._samples) >= _SAMPLES_MAX:  # dropping samples can only overstate the lag
            self._samples = deque(list(self._samples)[::2])
        self._samples.append((source_end, requested_s))

    def committed(self, high_watermark: int) -> None:
        """Update the lag from the local copy's high watermark."""
        while self._samples and self._samples[0][0] <= high_watermark:
            _, self._caught_up_s = self._samples.popleft()
            self.measured = True

    def records(self, high_watermark: int) -> int:
        """The lag in offsets as of the source's last response; UNKNOWN until it responds."""
        return UNKNOWN if self._source_end == UNKNOWN else max(0, self._source_end - high_watermark)

    def time_ms(self, high_watermark: int, now_s: float) -> int:
        """The time lag: the age of the latest source state that the copy has fully committed."""
        self.committed(high_watermark)
        return max(0, round((now_s - self._caught_up_s) * 1000))
