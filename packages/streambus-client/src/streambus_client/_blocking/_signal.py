"""A signal that wakes all waiting threads and keeps no state.

``threading.Condition`` reacquires its lock after a wait. An exception from a signal handler at that
moment leaves the lock in a wrong state. With this signal, a thread instead blocks on a private lock
(its waiter) without holding the client's lock, so an exception at any point leaves the state
consistent.

Rules:
    1. A thread checks its state and registers its waiter under the client's lock, then waits
       without the lock.
    2. ``notify`` may be called without the lock, from a finalizer too. Such a caller changes the
       state first, and waiting threads check the state once more after registering.
"""

from __future__ import annotations

import sys
import threading
import time
from typing import TYPE_CHECKING

from streambus_client._interpreter import reentrant_lock
from streambus_client._threads import BackgroundThread
from streambus_client.errors import ClientError
from streambus_client.runtime.clocks import monotonic
from streambus_client.runtime.system import WAIT_S_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

_FINALIZING_PAUSE_S = 0.005


class SharedThread(BackgroundThread):
    """A thread that serves many clients, and therefore must not wait for any of them."""


class Signal:
    """A condition variable that is safe against exceptions from signal handlers.

    Args:
        lock: The client's lock.

    Attributes:
        lock: The client's lock; it guards the state that threads wait for.
    """

    __slots__ = ("_waiters", "lock")

    def __init__(self, lock: threading.RLock) -> None:
        self.lock = lock
        self._waiters: dict[threading.Lock, None] = {}

    @property
    def has_waiters(self) -> bool:
        """Whether any thread is registered as a waiter."""
        return bool(self._waiters)

    def register(self, waiter: threading.Lock) -> None:
        """Register a lock for the next ``notify`` to release; the caller waits by acquiring it."""
        rearm(waiter)
        self._waiters[waiter] = None

    def unregister(self, waiter: threading.Lock) -> None:
        """Remove a waiter that is no longer used."""
        self._waiters.pop(waiter, None)

    def notify(self) -> None:
        """Wake every thread that waits now.

        Waiters stay registered, so the next call wakes the rest if this call is interrupted.
        """
        if self._waiters:
            for waiter in list(self._waiters):
                wake(waiter)

    def wait_unlocked(self, holds: Callable[[], bool], end_at: float) -> None:
        """Wait until a time, or for a condition that needs no lock and stays true."""
        waiter = threading.Lock()
        try:
            self.register(waiter)
            while not holds() and (left_s := end_at - monotonic()) > 0:
                sleep_on(waiter, min(left_s, WAIT_S_MAX))
        finally:
            self.unregister(waiter)

    def wait_for(self, holds: Callable[[], bool], timeout_s: float | None) -> bool:
        """Wait for a condition, checked under the lock; False on timeout.

        Raises:
            ClientError: the caller is a signal handler that interrupted this client, or a finalizer
                that interrupted a `SharedThread`, so waiting would deadlock.
        """
        if isinstance(threading.current_thread(), SharedThread) and not holds():
            raise ClientError(
                "this call would deadlock: a finalizer has interrupted the producers' I/O thread;"
                " flush and close producers explicitly"
            )
        if is_lock_owned(self.lock) and not holds():
            raise ClientError(
                "this call would deadlock: a signal handler has "
                "interrupted the client; wait after the handler has returned"
            )
        deadline = None if timeout_s is None else monotonic() + timeout_s
        waiter = threading.Lock()
        try:
            while True:
                with self.lock:
                    if holds():
                        return True
                    self.register(waiter)
                left_s = WAIT_S_MAX if deadline is None else deadline - monotonic()
                if left_s <= 0:
                    return False
                sleep_on(waiter, min(left_s, WAIT_S_MAX))
        finally:
            self.unregister(waiter)


def rearm(waiter: threading.Lock) -> None:
    """Hold the caller's waiter lock, so that its next wait blocks until `wake`."""
    if not waiter.locked():  # held if its last wait timed out; gevent would then switch greenlets
        waiter.acquire(blocking=False)


def sleep_on(waiter: threading.Lock, timeout_s: float) -> None:
    """Sleep until `wake` or a timeout, which is -1 for none. It may also return early.

    While Python shuts down, no other thread runs, and since 3.15 a wait for a lock raises.
    """
    if sys.is_finalizing():
        time.sleep(_FINALIZING_PAUSE_S)
    else:
        waiter.acquire(timeout=timeout_s)


class Latch:
    """An event that stays set. Unlike `threading.Event.set`, `set` takes no lock.

    So a signal handler or a finalizer may call it while its own thread is within `set` or `wait`.
    Each wait creates its own lock: one from before gevent's patch would block all greenlets.
    """

    def __init__(self) -> None:
        self._is_set = False
        self._signal = Signal(reentrant_lock())

    def is_set(self) -> bool:
        """Whether `set` was called."""
        return self._is_set

    def set(self) -> None:
        """End every current and later wait."""
        self._is_set = True
        self._signal.notify()

    def wait(self, timeout_s: float) -> bool:
        """Wait until `set` is called or the time is up; return whether it was called."""
        self._signal.wait_unlocked(self.is_set, monotonic() + timeout_s)
        return self._is_set


def wake(waiter: threading.Lock) -> None:
    """Release a waiter lock, which wakes its thread or makes its next wait return immediately."""
    try:
        if waiter.locked():
            waiter.release()
    except RuntimeError:  # another thread was faster
        pass


def is_lock_owned(lock: threading.RLock) -> bool:
    """Whether the calling thread already holds this reentrant lock."""
    held: bool = lock._is_owned()  # type: ignore[attr-defined]  # conditions ask it, too
    return held
