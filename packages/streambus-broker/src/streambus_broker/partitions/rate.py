"""The rate at which a replica is copied. Pure."""

from __future__ import annotations

from collections import deque

WINDOW_S = 10.0
"""The averaging window: long enough to be steady, short enough to reflect throttle changes."""


class Rate:
    """Bytes per second over a sliding window. Pure."""

    __slots__ = ("_began_s", "_samples")

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque()
        self._began_s = 0.0

    def record(self, size_bytes: int, now_s: float) -> None:
        """Count bytes. Counts within a tenth of a second share one entry."""
        self._expire_samples(now_s)
        if not self._samples:
            self._began_s = now_s
        if self._samples and now_s - self._samples[-1][0] < 0.1:
            at_s, before = self._samples[-1]
            self._samples[-1] = (at_s, before + size_bytes)
        else:
            self._samples.append((now_s, size_bytes))

    def bytes_per_s(self, now_s: float) -> int:
        """The mean rate over the sliding window, or since measuring began if that is shorter."""
        self._expire_samples(now_s)
        if not self._samples:
            return 0
        span_s = min(WINDOW_S, max(1.0, now_s - self._began_s))
        return int(sum(size for _, size in self._samples) / span_s)

    def _expire_samples(self, now_s: float) -> None:
        while self._samples and self._samples[0][0] < now_s - WINDOW_S:
            self._samples.popleft()
