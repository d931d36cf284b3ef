"""The pace at which backups and scrubbing read logs on the event loop.

A yield alone is not enough. A loop that always has work takes the interpreter lock back before a
waiting thread wakes up. The thread that syncs the log then starves, and every acknowledgement with
it. So the reader really sleeps after each slice.
"""

from __future__ import annotations

import asyncio

_READ_BYTES_MAX = 256 * 1024
_SLICE_BYTES, _URGENT_SLICE_BYTES = 24 * 1024, 1024 * 1024
_READ_COST_BYTES = 2 * 1024
"""The fixed cost of a read, in bytes: many small reads also take time."""
_SLEEP_S = 0.001
"""The shortest sleep that uvloop supports."""


class Pace:
    """Spreads the reads of one request over time.

    Args:
        is_urgent: Throughput matters more than the latency of others; slices are large then.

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
