"""The C allocator's policy in a broker process."""

from __future__ import annotations

import asyncio
import contextlib
import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

_M_ARENA_MAX = -8  # of glibc's malloc.h
_TRIM_ABOVE_BYTES, _TRIM_GROWTH_BYTES = 106 << 20, 4 << 20
_BUSY_BYTES, _BUSY_CHECKS = 1 << 20, 20  # this much traffic is followed by this many quick checks
_BUSY_S, _IDLE_S = 0.05, 0.5


def share_one_arena() -> None:
    """Make all threads allocate from one heap. Call before any thread starts.

    glibc gives each thread an arena, which keeps that thread's peak memory. Separate arenas avoid
    lock contention, but the GIL already serializes nearly all allocations. Does nothing without
    glibc, or if ``MALLOC_ARENA_MAX`` is set.
    """
    with contextlib.suppress(ImportError, AttributeError, OSError, ValueError):
        if "MALLOC_ARENA_MAX" not in os.environ and os.confstr("CS_GNU_LIBC_VERSION"):
            import ctypes

            ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


def is_trim_due(resident_bytes: int, lowest_bytes: int) -> bool:
    """Whether to trim the heap, given the lowest resident size since the last trim."""
    return resident_bytes > max(_TRIM_ABOVE_BYTES, lowest_bytes + _TRIM_GROWTH_BYTES)


async def trim_heap(traffic_bytes: Callable[[], int]) -> None:
    """Return the heap's free pages to the system whenever a large process has grown, forever.

    Under load, large frames leave tens of megabytes of holes between longer-lived batches, and
    glibc by itself shrinks only the end of the heap. Reusing a returned page costs a page fault, so
    a small process is left alone. Does nothing without glibc and ``/proc``.

    Args:
        traffic_bytes: Returns the bytes received and sent so far. Checks are rare without traffic.
    """
    with contextlib.suppress(ImportError, AttributeError, OSError):
        import ctypes

        trim = ctypes.CDLL(None).malloc_trim
        descriptor = os.open("/proc/self/statm", os.O_RDONLY)
        try:
            lowest_bytes = seen_bytes = busy_checks = 0
            while True:
                before_bytes, seen_bytes = seen_bytes, traffic_bytes()
                is_busy = seen_bytes - before_bytes > _BUSY_BYTES
                busy_checks = _BUSY_CHECKS if is_busy else max(0, busy_checks - 1)
                await asyncio.sleep(_BUSY_S if busy_checks else _IDLE_S)
                resident_bytes = _resident_bytes(descriptor)
                lowest_bytes = min(lowest_bytes, resident_bytes)
                if is_trim_due(resident_bytes, lowest_bytes):
                    trim(ctypes.c_size_t(0))
                    lowest_bytes = _resident_bytes(descriptor)
        finally:
            os.close(descriptor)


def _resident_bytes(statm_descriptor: int) -> int:
    return int(os.pread(statm_descriptor, 128, 0).split()[1]) * os.sysconf("SC_PAGE_SIZE")
