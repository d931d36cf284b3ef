"""A signal that can resume its waiting task at once, inside the callback that has read a socket.

A task normally resumes in the event loop's next iteration, after the callbacks of all other
readable sockets. For a single record, that takes about as long as the rest of its delivery.

Rules:
    1. The task runs until its next wait, in its own context, as the event loop would run it.
    2. Only a sole waiter is resumed at once, and only while no other task is running.
    3. Only the standard event loop is known to allow this. uvloop would swallow the task's
       ``SystemExit``, and a reentrant loop (nest_asyncio, Qt) would nest the socket's callback.
       In debug mode, the loop would report a slow task as a slow socket.
    4. In every other case, the task resumes in the next iteration.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from streambus_client._aio._signal import Signal

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextvars import Context


class _Waiter(asyncio.Future[bool]):
    """A future that remembers the callback by which its task resumes."""

    __slots__ = ("context", "resume")

    def add_done_callback(
        self, callback: Callable[[Any], object], /, *, context: Context | None = None
    ) -> None:
        self.resume = callback
        self.context = context
        super().add_done_callback(callback, context=context)


class EagerSignal(Signal):
    """A `Signal` with `notify_now`."""

    __slots__ = ()

    def _new_waiter(self, loop: asyncio.AbstractEventLoop) -> asyncio.Future[bool]:
        is_standard = type(loop).run_forever is asyncio.BaseEventLoop.run_forever
        if is_standard and not loop.get_debug():
            return _Waiter(loop=loop)
        return loop.create_future()

    def notify_now(self) -> None:
        """Like `notify`, but the program's code may run, so this must be the caller's last step."""
        waiters = self._waiters
        waiter = next(iter(waiters)) if len(waiters) == 1 else None
        if (
            type(waiter) is not _Waiter
            or waiter.done()
            or asyncio.current_task(waiter.get_loop()) is not None
            or waiter.context is None
        ):
            self.notify()
            return
        timer = waiters[waiter]
        try:
            waiters[waiter] = None  # the timer is cancelled below, so the task need not do it first
            waiter.remove_done_callback(waiter.resume)
            waiter.set_result(True)
            waiter.context.run(waiter.resume, waiter)
        except BaseException:
            if waiter in waiters:  # a signal handler has raised before the task resumed
                waiter.remove_done_callback(waiter.resume)
                waiter.add_done_callback(waiter.resume, context=waiter.context)
                self.notify()
            raise
        finally:
            if timer is not None:
                timer.cancel()
