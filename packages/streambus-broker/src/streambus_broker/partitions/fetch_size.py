"""How many bytes a follower asks of its leader in one fetch. Pure.

A commit waits for the response that is on its way, so a slow link needs small responses. But the
link is idle for a round trip between two responses, so a long link needs large ones.

Rules:

- A follower asks for what its link delivers in 40 ms, or in 16 round trips if that is longer.
- The link's rate is measured from the first to the last bytes of a large response. That excludes
  the long poll, the leader's reads and the follower's sync. The median of the latest responses
  counts, so that one pause changes nothing.
- The round trip is the shortest recent wait for the beginning of a response.
"""

from __future__ import annotations

import math
from collections import deque

from streambus_broker.median import median_high

_BYTES_MIN = 512 * 1024
_BYTES_MAX = 8 * 1024 * 1024
_TRANSFER_S = 0.04
_TRANSFER_ROUND_TRIPS = 16
_SAMPLE_BYTES_MIN = 128 * 1024
"""Any full response is larger, whatever the size of its batches. So a small limit can recover."""
_SAMPLE_COUNT = 5
_ROUND_TRIP_PERIOD_S = 5.0
"""A wait counts for one to two of these periods, so that a longer route is noticed."""


class FetchSize:
    """Measures one connection to a leader.

    Attributes:
        bytes_max: The size to ask for.
    """

    def __init__(self) -> None:
        self.bytes_max = _BYTES_MAX
        self._rates: deque[float] = deque(maxlen=_SAMPLE_COUNT)  # in bytes per second
        self._requested_s = -math.inf  # unknown unless the next response is the only one awaited
        self._began_s = 0.0  # of the response that is arriving
        self._first_bytes = 0
        self._received_bytes = 0
        self._wait_s_min = math.inf  # in this period
        self._earlier_wait_s_min = math.inf
        self._period_end_s = -math.inf

    def record_request(self, now_s: float) -> None:
        """Note a request that was sent while no other one was in flight."""
        self._requested_s = now_s

    def record_read(self, size_bytes: int, now_s: float, is_complete: bool) -> None:
        """Note bytes from the leader; ``is_complete`` if they end with the end of a response."""
        if not self._received_bytes:
            self._began_s = now_s
            self._first_bytes = size_bytes
        self._received_bytes += size_bytes
        if not is_complete:
            return
        wait_s = self._began_s - self._requested_s
        if self._received_bytes >= _SAMPLE_BYTES_MIN:
            self._resize(wait_s, now_s)
        elif wait_s < self._wait_s_min:
            self._wait_s_min = wait_s
        self._received_bytes = 0
        self._requested_s = -math.inf

    def _resize(self, wait_s: float, now_s: float) -> None:
        took_s = now_s - self._began_s
        later_bytes = self._received_bytes - self._first_bytes
        self._rates.append(later_bytes / took_s if took_s > 0 else math.inf)
        rate = median_high(self._rates)
        wait_s -= self._first_bytes / rate  # the first read's bytes have crossed the link too
        if now_s >= self._period_end_s:
            self._period_end_s = now_s + _ROUND_TRIP_PERIOD_S
            self._earlier_wait_s_min = self._wait_s_min
            self._wait_s_min = math.inf
        self._wait_s_min = min(self._wait_s_min, wait_s)
        round_trip_s = min(self._wait_s_min, self._earlier_wait_s_min)
        transfer_s = max(_TRANSFER_S, _TRANSFER_ROUND_TRIPS * round_trip_s)
        self.bytes_max = int(max(_BYTES_MIN, min(_BYTES_MAX, rate * transfer_s)))
