"""Workarounds for CPython's locks under signal handlers and forks.

The storage, Raft and client packages share no dependency, so each has a copy of this file.
"""

from __future__ import annotations

import _thread
import os
import sys
import threading
from contextlib import suppress
from functools import cache


class _GuardedLock(_thread.RLock):  # type: ignore[misc]  # final only in the stubs
    """Python 3.14 runs signal handlers after a built-in ``__enter__``, before the block begins.

    An exception there would leave the lock held. No handler runs when a Python function returns.
    """

    __slots__ = ()

    def __enter__(self) -> bool:  # type: ignore[override]  # the stubs alias it to `acquire`
        depth = self._recursion_count()  # type: ignore[attr-defined]  # missing from the stubs
        try:
            return self.acquire()
        except BaseException:
            if self._recursion_count() > depth:  # type: ignore[attr-defined]
                self.release()
            raise


def reentrant_lock() -> threading.RLock:
    """Return a lock that a ``with`` statement releases even if a signal handler raises."""
    lock = threading.RLock()
    is_built_in = type(lock) is _thread.RLock  # gevent and eventlet have their own
    return _GuardedLock() if is_built_in and sys.version_info < (3, 15) else lock


@cache
def forget_waiters_in_children() -> None:
    """Make every fork clear CPython's table of waiting threads, as ``os.fork`` does.

    The table points into their stacks, which a child that was forked in C reuses for its own
    threads. A lock or a queue could then crash that child. Call this before starting a thread.
    """
    if not hasattr(os, "fork"):
        return
    with suppress(ImportError, OSError, AttributeError):  # another interpreter or C library
        import ctypes

        libc = ctypes.CDLL(None)
        clear = ctypes.pythonapi["_PyParkingLot_AfterFork"]
        if hasattr(libc, "__register_atfork"):  # glibc links `pthread_atfork` statically
            libc["__register_atfork"](None, None, clear, None)
        else:
            libc.pthread_atfork(None, None, clear)
