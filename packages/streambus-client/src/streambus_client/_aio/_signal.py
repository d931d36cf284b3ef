"""A signal that wakes all waiting tasks and keeps no state."""

from __future__ import annotations

import asyncio
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

import anyio

from streambus_client._aio._tasks import call_in_loop, current_loop

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

_NO_LOCK = nullcontext()


class Signal:
    """A condition for the tasks of one loop.

    A task that checks its state and then waits, without an await in between, cannot miss a
    notification. Signals are used for every batch and response, so waiting must be cheap. On
    asyncio, a wait therefore uses a plain future and a timer, at a third of the cost of an anyio
    event in a cancel scope.

    Attributes:
        lock: The client's lock, for code that the blocking client shares; waiting does not use it.
    """

    __slots__ = ("_event", "_waiters", "lock")

    def __init__(self, lock: AbstractContextManager[object] = _NO_LOCK) -> None:
        self.lock = lock
        self._waiters: dict[asyncio.Future[bool], asyncio.TimerHandle | None] = {}
        self._event: anyio.Event | None = None  # used on event loops other than asyncio

    @classmethod
    def of(cls, waiter: asyncio.Future[bool]) -> Signal:
        """A signal for a wait that has begun already; as with `wait_once`, it is notified once."""
        signal = cls()
        signal._waiters[waiter] = None
        return signal

    def notify(self) -> None:
        """Wake every task that waits now.

        Waiters stay registered until they run: if this call is interrupted, the next call wakes the
        others.
        """
        for waiter in list(self._waiters) if self._waiters else ():
            if not waiter.done():
                waiter.set_result(True)
        if self._event is not None:
            self._event.set()
            self._event = None

    async def wait(self, timeout_s: float | None = None) -> bool:
        """Wait for the next ``notify``; False on timeout."""
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            return await self._wait_with_anyio(timeout_s)
        waiter = self._new_waiter(loop)
        self._waiters[waiter] = (
            None if timeout_s is None else loop.call_later(timeout_s, _time_out, waiter)
        )
        try:
            return await waiter
        finally:
            if (timer := self._waiters.pop(waiter, None)) is not None:
                timer.cancel()

    def wait_once(self) -> Awaitable[bool]:
        """A cheaper `wait`, for a signal that is discarded after its first notification."""
        try:
            waiter: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        except RuntimeError:
            return self._wait_with_anyio(None)
        self._waiters[waiter] = None
        return waiter

    async def wait_for(self, holds: Callable[[], bool], timeout_s: float | None) -> bool:
        """Wait for a condition; False on timeout."""
        deadline = None if timeout_s is None else anyio.current_time() + timeout_s
        while not holds():
            left_s = None if deadline is None else max(deadline - anyio.current_time(), 0.0)
            if not await self.wait(left_s) or left_s == 0:
                return holds()
        return True

    def _new_waiter(self, loop: asyncio.AbstractEventLoop) -> asyncio.Future[bool]:
        return loop.create_future()

    async def _wait_with_anyio(self, timeout_s: float | None) -> bool:
        if self._event is None:
            self._event = anyio.Event()
        event = self._event
        if timeout_s is None:
            await event.wait()
            return True
        with anyio.move_on_after(timeout_s):
            await event.wait()
        return event.is_set()


class Wakeup:
    """Lets any thread or signal handler notify a signal of the running event loop, once.

    Attributes:
        is_set: Whether `set` was called; a task checks this before it waits.
    """

    __slots__ = ("_loop", "_signal", "is_set")

    def __init__(self, signal: Signal) -> None:
        self._loop = current_loop()
        self._signal = signal
        self.is_set = False

    def set(self) -> None:
        """Wake the tasks that wait for the signal."""
        if not self.is_set:
            self.is_set = True
            call_in_loop(self._loop, self._signal.notify)


def _time_out(waiter: asyncio.Future[bool]) -> None:
    if not waiter.done():
        waiter.set_result(False)
