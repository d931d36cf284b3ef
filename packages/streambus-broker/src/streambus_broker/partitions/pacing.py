"""The pace at which backups and scrubbing read logs on the event loop.

Yielding to the event loop is not enough. A busy event loop reacquires the GIL before a waiting
thread wakes up. That starves the thread that syncs the log, and delays every acknowledgement. So
the reader sleeps after each slice of data.
"""

from __future__ import annotations

import asyncio

_READ_BYTES_MAX = 256 * 1024
_SLICE_BYTES, _URGENT_SLICE_BYTES = 24 * 1024, 1024 * 1024
_READ_COST_BYTES = 2 * 1024
"""The fixed cost of a read, in bytes: many small reads also take time."""
_SLEEP_S = 0.001
"""The shortest sleep that uvloop supports."""


class ReadPacer:
    """Spreads the reads of one request over time.

    Args:
        is_urgent: Whether to read large slices, favouring throughput over the latency of other
            requests.

    Attributes:
        read_bytes: How much to ask for in one read.
    """

    def __init__(self, *, is_urgent: bool = False) -> None:
        self._slice_bytes = _URGENT_SLICE_BYTES if is_urgent else _SLICE_BYTES
        self._spent_bytes = 0
        self.read_bytes = min(self._slice_bytes, _READ_BYTES_MAX)

    async def after_read(self, size_bytes: int) -> None:
        """Yield to the event loop; after enough bytes, also sleep so that other threads can run."""
        self._spent_bytes += size_bytes + _READ_COST_BYTES
        if self._spent_bytes < self._slice_bytes:
            await asyncio.sleep(0)
        else:
            self._spent_bytes = 0
            await asyncio.sleep(_SLEEP_S)
