"""Pacing of background work: short slices, a limit on bytes per second, and a way to stop it.

Python threads share one interpreter lock, and a thread that wants it waits for up to the switch
interval (5 ms). Background work therefore releases the lock voluntarily: after each time slice it
sleeps just long enough for a waiting thread to acquire the lock.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_storage._env.scheduler import Scheduler

YIELD_SECONDS = 0.000_1
"""The sleep between slices, which must exceed a thread's wake-up latency (about 50 µs)."""


class Cancelled(Exception):  # noqa: N818 - not an error: the tree is closing
    """Raised by `Pacer.tick` when the work is cancelled."""


class Pacer:
    """Throttles one background job by tracking its running time and the bytes it processes.

    Attributes:
        cancelled: Returns True if the work was cancelled.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        slice_seconds: float,
        bytes_per_second: int | None,
        cancelled: Callable[[], bool],
        urgent: Callable[[], bool],
    ) -> None:
        """Create a pacer and start its first time slice.

        Args:
            scheduler: Provides the clock and sleeping.
            slice_seconds: How long to work between two sleeps.
            bytes_per_second: The rate limit, or None for no limit.
            cancelled: Returns True if the work was cancelled.
            urgent: Returns True if writers are stalled, in which case the pacer does not sleep.
        """
        self._scheduler = scheduler
        self._slice_seconds = slice_seconds
        self._bytes_per_second = bytes_per_second
        self.cancelled = cancelled
        self._urgent = urgent
        self._slice_end = scheduler.now() + slice_seconds
        self._debt_seconds = 0.0

    def tick(self, done_bytes: int = 0) -> None:
        """Count ``done_bytes``, and yield to other threads if the time slice has elapsed.

        Raises:
            Cancelled: The work was cancelled.
        """
        if self.cancelled():
            raise Cancelled
        if self._bytes_per_second is not None:
            self._debt_seconds += done_bytes / self._bytes_per_second
        if self._scheduler.now() < self._slice_end and self._debt_seconds < 0.01:
            return
        if self._urgent():
            return
        self._scheduler.pause(max(YIELD_SECONDS, min(self._debt_seconds, 0.1)))
        self._debt_seconds = max(0.0, self._debt_seconds - 0.1)
        self._slice_end = self._scheduler.now() + self._slice_seconds
