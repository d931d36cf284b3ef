"""The operation runner and the base class of the async clients."""

from __future__ import annotations

import contextlib
import os
import warnings
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, NoReturn, Self, TypeVar

import anyio

from streambus_client._aio._pool import AsyncConnectionPool
from streambus_client._aio._primitives import wait_notified
from streambus_client._aio._tasks import BackgroundTasks, current_clock, current_loop, start_in_loop
from streambus_client._forks import reset_if_forked
from streambus_client._interpreter import reentrant_lock
from streambus_client._logs import ClientLog
from streambus_client._network.discovery import discover_brokers, knows_few_brokers
from streambus_client._network.metadata import SMALL_CLUSTER_AGE_S_MAX
from streambus_client._network.operations import Call, LeaderCheck, Operation, Parallel, Session
from streambus_client._tracebacks import without_frames
from streambus_client.errors import ClientClosedError, ClientError, OtherProcessError, unpicklable
from streambus_client.runtime.clocks import monotonic

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Hashable
    from types import TracebackType

    from streambus_client._options import ClientOptions

T = TypeVar("T")


def _time_before_first_use() -> float:
    """The clock of a client that has no event loop yet; ``health`` may read it outside any loop."""
    try:
        return anyio.current_time()
    except RuntimeError:
        return monotonic()


class AsyncRunner:
    """Executes the operations of one client.

    Background tasks reference the runner instead of the client, so that they do not prevent an
    unused client from being garbage collected.

    Args:
        name: the client's class name, for messages.
        session: the client's session.
        pool: the connections that operations use by default.
        tasks: the client's background tasks.

    Attributes:
        tasks: the client's background tasks.
        closed: whether the client is closed.
        home: the event loop in which the client was first used; None until then.
        pid: the process id in which the client was first used; None until then.
    """

    def __init__(
        self, name: str, session: Session, pool: AsyncConnectionPool, tasks: BackgroundTasks
    ) -> None:
        self.closed = False
        self.home: object = None
        self.pid: int | None = None
        self._name = name
        self._session = session
        self._pool = pool
        self.tasks = tasks

    @cached_property
    def checkpoint_if_cancelled(self) -> Callable[[], Awaitable[None]]:
        """The function of anyio, without detecting the event loop again for each call."""
        backend = getattr(anyio.lowlevel.current_token(), "backend_class", anyio.lowlevel)
        check: Callable[[], Awaitable[None]] = backend.checkpoint_if_cancelled
        return check

    def check_open(self) -> None:
        """Bind to the loop on first use; reject calls if closed or from another loop or process."""
        if self.closed:
            self.check_still_open()
        loop = current_loop()
        if self.home is None:
            reset_if_forked()
            self.home, self.pid = loop, os.getpid()
            self._session.use_clock(current_clock())
        elif self.pid != os.getpid():
            raise OtherProcessError(
                f"this {self._name} was opened before the fork: open one in each process"
            )
        elif self.home is not loop:
            raise ClientClosedError(
                f"this {self._name} was opened in another event loop: open one in each"
            )

    def check_still_open(self) -> None:
        """Repeat `check_open` within a call, whose loop and process cannot have changed."""
        if self.closed:
            raise ClientClosedError(f"this {self._name} is closed")

    def is_inherited(self) -> bool:
        """Whether another process has opened the client, and so owns its sockets and records."""
        return self.pid is not None and self.pid != os.getpid()

    async def run(self, operation: Operation[T], pool: AsyncConnectionPool | None = None) -> T:
        """Execute each step that an operation yields, in the caller's task."""
        self.check_open()
        try:
            return await self._perform(operation, pool or self._pool)
        except BaseException as error:  # close now: the traceback would keep the generator alive
            operation.close()
            if isinstance(error, ClientError):
                without_frames(error)
            raise

    async def _perform(self, operation: Operation[T], pool: AsyncConnectionPool) -> T:
        reply: Any = None
        failure: ClientError | None = None
        while True:
            try:
                effect = operation.throw(failure) if failure else operation.send(reply)
            except StopIteration as stop:
                result: T = stop.value
                return result
            finally:
                if failure is not None:  # the operation may keep it
                    without_frames(failure)
            if self.closed:
                closed = ClientClosedError("the client was closed while this call waited")
                raise closed._with_outcome(maybe_written=True)
            reply, failure = None, None
            if isinstance(effect, Call):
                leader_check = effect.leader_check
                try:
                    reply = await pool.call(
                        effect,
                        None
                        if leader_check is None
                        else partial(self._run_leader_check, leader_check, pool),
                    )
                except ClientError as error:
                    failure = error
                else:
                    if knows_few_brokers(self._session) and not self.closed:
                        self.tasks.ensure_running("discovery", self._discover)
            elif isinstance(effect, Parallel):
                reply = await self._run_all(effect.operations, pool)
            elif effect.ticket is not None:
                await wait_notified(effect.ticket, effect.seconds)
            else:
                await anyio.sleep(effect.seconds)

    async def _discover(self) -> None:
        """Watch for new brokers while the client is idle."""
        with contextlib.suppress(ClientError):  # the program's next call gets the same error
            while knows_few_brokers(self._session):
                changes = self._session.cluster.changes
                await anyio.sleep(SMALL_CLUSTER_AGE_S_MAX)
                await self.run(discover_brokers(self._session, changes))

    async def _run_all(
        self, operations: list[Operation[T]], pool: AsyncConnectionPool
    ) -> list[T | ClientError]:
        results: dict[int, T | ClientError] = {}

        async def run(index: int) -> None:
            try:
                results[index] = await self.run(operations[index], pool)
            except ClientError as error:
                results[index] = error

        async with anyio.create_task_group() as group:
            for index in range(len(operations)):
                group.start_soon(run, index)
        return [results[index] for index in range(len(operations))]

    async def _run_leader_check(self, leader_check: LeaderCheck, pool: AsyncConnectionPool) -> bool:
        return await self.run(leader_check(), pool.for_leader_checks())


class AsyncClient:
    """The base class of the async clients; owns the session, connections and background tasks.

    These resources exist from ``start``, or the client's first use, until ``close``.

    Args:
        options: the client's options.
    """

    _is_producer = False
    _pool_type = AsyncConnectionPool

    def __init__(self, options: ClientOptions) -> None:
        self._client_options = options
        self._init_process_state()

    def _init_process_state(self) -> None:
        """Create the state that a blocking client creates again after a fork."""
        self._lock = reentrant_lock()  # for code shared with threads; never held across an await
        log = self._log = ClientLog(None if self._is_producer else self._lock)
        self._session = Session(self._client_options, _time_before_first_use, log.warning, log.info)
        self._tasks = BackgroundTasks()
        self._pool = self._pool_type(self._session, self._tasks)
        self._runner = AsyncRunner(type(self).__name__, self._session, self._pool, self._tasks)
        self._check_open, self._run = self._runner.check_open, self._runner.run

    @property
    def _closed(self) -> bool:
        return self._runner.closed

    def __del__(self) -> None:
        """Close a client that is being garbage collected, if its event loop still runs."""
        runner: AsyncRunner | None = getattr(self, "_runner", None)
        if runner is not None and not runner.closed and runner.pid == os.getpid():
            start_in_loop(runner.home, self.close)
            warnings.warn(
                f"an {type(self).__name__} was dropped and not closed: use it in an `async with` "
                "block, or await close()",
                ResourceWarning,
                stacklevel=2,
            )

    def __reduce__(self) -> NoReturn:
        """Reject pickling, which `multiprocessing` attempts when it starts a process."""
        raise unpicklable(self)

    async def start(self) -> Self:
        """Open the client in this event loop, as an alternative to ``async with``.

        The first call also opens the client. ``close`` may be called from another task.

        Raises:
            ClientClosedError: the client is already closed, or belongs to another event loop.
        """
        self._check_open()
        return self

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            if not self._runner.is_inherited():
                await self._on_exit(exc_type)
        finally:
            await self._shutdown()

    async def close(self) -> None:
        """Close the connections. Idempotent. Later calls raise ``ClientClosedError``."""
        await self._shutdown()

    async def _on_exit(self, exc_type: type[BaseException] | None) -> None:
        """Hook that runs on leaving the ``async with`` block, before the client shuts down."""

    async def _shutdown(self) -> None:
        self._runner.closed = True
        if self._runner.is_inherited():  # closing would remove the sockets from the parent's epoll
            return
        with anyio.CancelScope(shield=True):
            await self._close_resources()
            await self._tasks.end()
        self._log.close()

    async def _close_resources(self) -> None:
        await self._pool.close()

    async def _run_cleanup(self, operation: Operation[None]) -> None:
        """Execute an operation even if the caller is cancelled, unless the client is closed."""
        with contextlib.suppress(ClientClosedError), anyio.CancelScope(shield=True):
            await self._run(operation)

    async def _run_shared(self, key: Hashable, function: Callable[[], Awaitable[T]]) -> T:
        """Run a job in a task shared by concurrent callers; see ``BackgroundTasks.run_shared``."""
        self._check_open()
        return await self._tasks.run_shared(key, function)

    def _deadline(self, timeout: float | None = None) -> float:
        if timeout is None:
            timeout = self._session.options.request_timeout_s
        return self._session.clock() + timeout
