"""A client's background tasks, which are independent of the callers' tasks and end on close.

Because the tasks are independent, a client may be opened in one task and closed in another, as test
fixtures and the hooks of web frameworks do. Work continues when the caller that began it is
cancelled. An exception in a background task is logged and does not cancel any caller.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, TypeVar

import anyio

from streambus_client.errors import ClientClosedError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Hashable

T = TypeVar("T")
_log = logging.getLogger("streambus_client")
_ownerless: set[Tasks] = set()  # a loop holds its tasks weakly


def current_loop() -> object:
    """An object that identifies the running event loop for its lifetime."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        import trio

        return trio.lowlevel.current_trio_token()


def start_in(loop: Any, function: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Start a task on a loop from ``current_loop``. Safe from any thread or finalizer."""
    tasks = Tasks()

    async def run() -> None:
        _ownerless.add(tasks)
        try:
            await function()
        finally:
            _ownerless.discard(tasks)

    with contextlib.suppress(RuntimeError):  # the loop has ended, and all its tasks with it
        if isinstance(loop, asyncio.AbstractEventLoop):
            loop.call_soon_threadsafe(tasks.start, run)
        else:
            loop.run_sync_soon(tasks.start, run)


class Work:
    """The job of one client task; it counts as running until its function has ended.

    Attributes:
        begun: whether the job's function has been called; this flag prevents a second call.
        kept: whether the job runs until the client ends; such a job is restarted after a failure.
        ended: set when the job has finished.
        scope: the task's cancel scope, once it has begun.
    """

    __slots__ = ("arguments", "begun", "ended", "function", "kept", "scope")

    def __init__(
        self, function: Callable[..., Coroutine[Any, Any, None]], arguments: tuple[object, ...]
    ) -> None:
        self.function = function
        self.arguments = arguments
        self.begun = self.kept = False
        self.ended = anyio.Event()
        self.scope: anyio.CancelScope | None = None


class _SharedCall(Generic[T]):
    """A job whose result one or more callers await."""

    def __init__(self) -> None:
        self.work: Work | None = None
        self.done = False
        self.result: T | None = None
        self.error: Exception | None = None


class Tasks:
    """Runs the background tasks of one client. For one event loop.

    Attributes:
        ending: whether the client has been closed.
    """

    def __init__(self) -> None:
        self._works: dict[Work, None] = {}
        self._held: dict[asyncio.Task[None], None] = {}  # a loop holds its tasks weakly
        self._shared_calls: dict[Hashable, _SharedCall[Any]] = {}
        self._kept: dict[Hashable, Work] = {}
        self._none_left = anyio.Event()
        self.ending = False

    def start(self, function: Callable[..., Coroutine[Any, Any, None]], *arguments: object) -> Work:
        """Run ``function(*arguments)`` until it returns or the client closes."""
        work = Work(function, arguments)
        self._begin(work)
        return work

    def runs(self, work: Work) -> bool:
        """Whether the job is still running."""
        return work in self._works

    def keep(
        self,
        key: Hashable,
        function: Callable[..., Coroutine[Any, Any, None]],
        *arguments: object,
    ) -> None:
        """Ensure that exactly one task runs ``function(*arguments)``.

        A task is started whenever none is running for ``key``. If an exception interrupts the
        start, the next call therefore tries again.
        """
        if self._kept.get(key) not in self._works:
            work = self._kept[key] = Work(function, arguments)
            work.kept = True
            self._begin(work)

    def _begin(self, work: Work) -> None:
        if self.ending:
            raise ClientClosedError("the client is closed")
        self._works[work] = None
        try:
            self._spawn(work)
        except BaseException:
            self._works.pop(work, None)  # a task that was already created exits immediately
            raise

    def _spawn(self, work: Work) -> None:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            import trio

            trio.lowlevel.spawn_system_task(self._run_elsewhere, work)
            return
        task = loop.create_task(self._run(work))
        self._held[task] = None
        task.add_done_callback(partial(self._ended, work))

    def _ended(self, work: Work, task: asyncio.Task[None]) -> None:
        """Clean up a task in which a signal handler raised outside the job's function."""
        self._held.pop(task, None)
        if work in self._works and not (task.cancelled() or work.begun or self.ending):
            if task.exception() is not None:
                _log.error("restarting a failed client task", exc_info=task.exception())
            self._begin(work)
        else:
            self._finish(work)

    async def _run(self, work: Work) -> None:
        if work not in self._works or self.ending:
            self._finish(work)
            return
        with anyio.CancelScope() as work.scope:
            try:
                work.begun = True
                await work.function(*work.arguments)
            except Exception:  # noqa: BLE001 - a bug is logged, but is not fatal
                _log.exception("a background task of the client failed")
                work.begun = not work.kept
            finally:
                if work.begun:
                    self._finish(work)

    async def _run_elsewhere(self, work: Work) -> None:
        """Run a job on trio, whose tasks have no completion callbacks."""
        while work in self._works:
            await self._run(work)

    def _finish(self, work: Work) -> None:
        self._works.pop(work, None)
        work.ended.set()
        if self.ending and not self._works:
            self._none_left.set()

    async def share(self, key: Hashable, function: Callable[[], Awaitable[T]]) -> T:
        """Run a job in a client task, and wait for it.

        Concurrent callers with the same ``key`` share one job. The job continues if a caller is
        cancelled, so the next caller does not have to start the work again.

        Raises:
            ClientClosedError: the client was closed before the job finished.
        """
        while True:
            shared_call: _SharedCall[T] | None = self._shared_calls.get(key)
            if (
                shared_call is None or shared_call.work not in self._works
            ):  # interrupted by a signal handler
                shared_call = self._shared_calls[key] = _SharedCall()
                shared_call.work = self.start(self._do, key, shared_call, function)
            assert shared_call.work is not None
            await shared_call.work.ended.wait()
            if shared_call.error is not None:
                raise shared_call.error
            if shared_call.done:
                return shared_call.result  # type: ignore[return-value]  # it has one by now

    async def _do(
        self, key: Hashable, shared_call: _SharedCall[T], function: Callable[[], Awaitable[T]]
    ) -> None:
        try:
            shared_call.result = await function()
            shared_call.done = True
        except Exception as error:  # noqa: BLE001 - the waiting callers get it
            shared_call.error = error
        finally:
            if self._shared_calls.get(key) is shared_call:
                del self._shared_calls[key]

    async def end(self) -> None:
        """Cancel all tasks, and wait until they have ended."""
        self.ending = True
        for work in list(self._works):
            if work.scope is not None:
                work.scope.cancel()
        if self._held:  # a signal handler may have ended a task before it started
            await asyncio.wait(self._held)
        elif self._works:
            await self._none_left.wait()
