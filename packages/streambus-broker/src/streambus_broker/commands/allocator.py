"""The C allocator's policy in a broker process."""

from __future__ import annotations

import contextlib
import os

_M_ARENA_MAX = -8  # of glibc's malloc.h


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
