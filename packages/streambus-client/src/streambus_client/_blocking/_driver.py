"""The operation runner and the base class of the blocking clients."""

from __future__ import annotations

import contextlib
import time
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, Self, TypeVar

from streambus_client._blocking import _finalizers
from streambus_client._blocking._discovery import Discovery
from streambus_client._blocking._locks import clean_up_locked, wait_until_free
from streambus_client._blocking._pool import ConnectionPool
from streambus_client._blocking._primitives import wait_notified
from streambus_client._blocking._time_limit import current_deadline, limited_s
from streambus_client._forks import register_for_fork, reset_if_forked
from streambus_client._interpreter import reentrant_lock
from streambus_client._logs import ClientLog
from streambus_client._network.operations import (
    OVERDUE_S,
    RESPONSE_TIMEOUT_S,
    Call,
    LeaderCheck,
    Operation,
    Parallel,
    Session,
)
from streambus_client._tracebacks import without_frames
from streambus_client.errors import ClientClosedError, ClientError, unpicklable
from streambus_client.runtime.clocks import monotonic
from streambus_client.runtime.system import wait_in_steps

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable
    from types import TracebackType

    from streambus_client._options import ClientOptions

T = TypeVar("T")
_LEADER_CHECK_S = RESPONSE_TIMEOUT_S + OVERDUE_S


class Runner:
    """Executes the operations of one client, each in its calling thread.

    Args:
        options: The client's options.
        is_producer: Whether the client is a producer, which never waits for a log handler.
        pool_type: The class of the connection pool.

    Attributes:
        session: The client's session.
        log: The client's log.
        lock: Guards the session and all client state that depends on it.
        pool: The client's connection pool.
        discovery: Watches for new brokers while the client is idle.
    """

    def __init__(
        self,
        options: ClientOptions,
        *,
        is_producer: bool = False,
        pool_type: type[ConnectionPool] = ConnectionPool,
    ) -> None:
        self.lock = reentrant_lock()
        self.log = ClientLog(None if is_producer else self.lock)
        self.session = Session(options, monotonic, self.log.warning, self.log.info)
        self.pool = pool_type(self.session)
        self.discovery = Discovery(self.session, self.run)

    def run(self, operation: Operation[T], *, is_leader_check: bool = False) -> T:
        """Execute each step that an operation yields, until the operation returns.

        The operation's code runs under the client's lock. The lock is released during network
        requests and sleeps.

        Raises:
            ClientClosedError: the client was closed meanwhile, by a handler or another thread.
        """
        try:
            return self._perform(operation, is_leader_check)
        except BaseException as error:  # close now: the traceback would keep the generator alive
            if current_deadline.get():
                clean_up_locked(self.lock, operation.close)
            else:
                with self.lock:
                    operation.close()
            if isinstance(error, ClientError):
                without_frames(error)
            raise

    def _perform(self, operation: Operation[T], is_leader_check: bool) -> T:
        reply: Any = None
        failure: ClientError | None = None
        while True:
            if current_deadline.get():
                wait_until_free(self.lock)
            try:
                with self.lock:
                    effect = operation.throw(failure) if failure else operation.send(reply)
            except StopIteration as stop:
                result: T = stop.value
                return result
            finally:
                if failure is not None:  # the operation may keep it
                    without_frames(failure)
            reset_if_forked()  # a greenlet survives a fork, and a handler may return in a child
            if self.pool.closed:
                closed = ClientClosedError("the client was closed while this call waited")
                raise closed._with_outcome(maybe_written=True)
            reply, failure = None, None
            if isinstance(effect, Call):
                leader_check = effect.leader_check
                pool = self.pool.for_requests(answered=effect.answered)
                if is_leader_check:
                    pool = pool.for_leader_check(effect.address)
                try:
                    reply = pool.call(
                        effect,
                        None
                        if leader_check is None
                        else partial(self.run_leader_check, leader_check),
                    )
                except ClientError as error:
                    failure = error
                else:
                    self.discovery.start()
            elif isinstance(effect, Parallel):
                reply = self._run_all(effect.operations)
            elif effect.ticket is not None:
                wait_notified(effect.ticket, limited_s(effect.seconds))
            else:
                time.sleep(limited_s(effect.seconds))

    def _run_all(self, operations: list[Operation[T]]) -> list[T | ClientError]:
        from concurrent.futures import ThreadPoolExecutor, wait  # few programs need this import

        def run(operation: Operation[T]) -> T | ClientError:
            try:
                return self.run(operation)
            except ClientError as error:
                return error

        threads = ThreadPoolExecutor(max(1, len(operations)), "streambus-request")
        try:
            futures = [threads.submit(run, each) for each in operations]
            wait_in_steps(lambda step_s: not wait(futures, step_s).not_done)
        except BaseException:
            threads.shutdown(wait=False)  # Ctrl-C must not wait for the brokers
            raise
        threads.shutdown()
        return [each.result() for each in futures]

    def run_leader_check(self, leader_check: LeaderCheck) -> bool:
        """Run a leader check; return whether to abandon the overdue request."""
        return limited_s() > _LEADER_CHECK_S and self.run(leader_check(), is_leader_check=True)

    def deadline(self, timeout_s: float | None = None) -> float:
        """The deadline for a timeout in seconds; the request timeout by default."""
        if timeout_s is None:
            timeout_s = self.session.options.request_timeout_s
        return monotonic() + limited_s(timeout_s)


class Client:
    """A blocking client's per-process state, and its reset after a fork.

    Args:
        options: the client's options.
    """

    _is_producer = False
    _pool_type = ConnectionPool

    def __init__(self, options: ClientOptions) -> None:
        reset_if_forked()
        self._client_options = options
        self._closed = False
        self._init_with_finalizer()
        register_for_fork(self)

    def _init_with_finalizer(self) -> None:
        self._init_process_state()
        self._finalizer = _finalizers.register_finalizer(self, self._pool, self._threads())

    def _init_process_state(self) -> None:
        """Create the per-process state."""
        self._runner = Runner(
            self._client_options, is_producer=self._is_producer, pool_type=self._pool_type
        )
        self._log = self._runner.log
        self._session, self._lock = self._runner.session, self._runner.lock
        self._pool = self._runner.pool

    def _threads(self) -> _finalizers.Threads | None:
        """The threads of this client, if it has any."""
        return None

    def _reset_after_fork(self) -> None:
        """After a fork: leave sockets and threads to the parent, and create new ones."""
        if not self._closed:
            self._finalizer.detach()
            self._pool.close_after_fork()
            self._init_with_finalizer()

    def __reduce__(self) -> NoReturn:
        """Reject pickling, which `multiprocessing` attempts when it starts a process."""
        raise unpicklable(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections. Idempotent. Later calls raise ``ClientClosedError``."""
        reset_if_forked()
        self._shutdown()

    def _shutdown(self) -> None:
        self._closed = True
        self._close_resources()
        self._log.close()

    def _close_resources(self) -> None:
        self._pool.close()
        self._runner.discovery.stop()

    def _run(self, operation: Operation[T]) -> T:
        """Execute an operation in the calling thread."""
        self._check_open()
        try:
            return self._runner.run(operation)
        finally:
            self._log.wait()

    def _run_cleanup(self, operation: Operation[None]) -> None:
        """Execute an operation, unless the client is closed."""
        with contextlib.suppress(ClientClosedError):
            self._run(operation)

    def _run_shared(self, _key: Hashable, function: Callable[[], T]) -> T:
        """Run a job in the calling thread; only tasks share jobs."""
        return function()

    def _check_open(self) -> None:
        if self._closed:
            raise ClientClosedError(f"this {type(self).__name__} is closed")

    def _deadline(self, timeout: float | None = None) -> float:
        return self._runner.deadline(timeout)
