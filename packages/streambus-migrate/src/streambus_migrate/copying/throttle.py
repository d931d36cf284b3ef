"""Throttling of reads from the source."""

from __future__ import annotations

import asyncio


class Throttle:
    """Limits the rate of reading.

    Args:
        bytes_per_s: The rate limit; 0 for unlimited.

    Attributes:
        free_s: The event loop time at which the next read is allowed.
    """

    def __init__(self, bytes_per_s: int) -> None:
        self._bytes_per_s = bytes_per_s
        self.free_s = 0.0

    async def acquire(self, size_bytes: int) -> None:
        """Sleep long enough to keep these bytes within the rate limit."""
        if not self._bytes_per_s:
            return
        now_s = asyncio.get_running_loop().time()
        self.free_s = max(self.free_s, now_s) + size_bytes / self._bytes_per_s
        await asyncio.sleep(self.free_s - now_s)
