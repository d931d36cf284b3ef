"""The lock that guards a client's state."""

from __future__ import annotations

import _thread
import sys
import threading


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
