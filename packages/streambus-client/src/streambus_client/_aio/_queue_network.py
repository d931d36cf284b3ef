"""A queue consumer's background I/O: heartbeats, metadata, and a connection to each leader.

Both consumers use it; the blocking one runs it on an event loop in a thread. Locks end with their
connection, so requests must overlap on it, and logins must be renewed without reconnecting.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from functools import partial
from typing import TYPE_CHECKING, Any

import anyio

from streambus_client._aio._driver import AsyncRunner
from streambus_client._aio._pool import AsyncConnectionPool
from streambus_client._aio._signal import Signal
from streambus_client._aio._tasks import BackgroundTasks, current_loop
from streambus_client._group.requests import leave, send_heartbeat
from streambus_client._interpreter import reentrant_lock
from streambus_client._logs import ClientLog
from streambus_client._network.operations import (
    RESPONSE_TIMEOUT_S,
    Call,
    Session,
    connect_timeout_s,
)
from streambus_client._queue.core import QueueCore
from streambus_client._queue.other_queues import require_queue, warn_of_other_queues
from streambus_client.errors import (
    ClientError,
    ConnectionLostError,
    ProtocolViolationError,
    error_for,
)
from streambus_protocol import ApiKey, ErrorCode, MetadataRequest

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._aio._connection import AsyncConnection, ResponseFuture
    from streambus_client._queue.core import QueueOptions
    from streambus_client._queue.leader import Exchange, Leader

_METADATA_PAUSE_S = 0.1
_TIMER_S_MIN = 0.001
_COORDINATOR, _METADATA = "the queue's coordinator", "the queue's leaders"


class _Channel:
    """The I/O state of a `Leader`."""

    def __init__(self) -> None:
        self.connection: AsyncConnection | None = None
        self.replies: dict[Exchange, ResponseFuture] = {}
        self.has_requests = Signal()


class QueueNetwork:
    """Executes the plans of a `QueueCore`.

    Args:
        client: The consumer's session, which supplies options and clock.
        options: The member's options.
        id_prefix: The start of the member's ids.

    Attributes:
        core: The state that the program shares.
        lock: Guards ``core``.
        waiters: For each waiting call, its condition and the callback that wakes it.
        has_ended: Whether `serve` has returned.
        yield_thread: Lets the program's threads run, if the network has a thread of its own.
    """

    def __init__(self, client: Session, options: QueueOptions, id_prefix: str = "") -> None:
        self.lock = reentrant_lock()
        log = ClientLog(self.lock)
        self._session = session = Session(client.options, client.clock, log.warning, log.info)
        self.core = QueueCore(session, options, id_prefix, self.wake)
        self._options = options
        self.waiters: dict[Callable[[], None], Callable[[], bool]] = {}
        self.has_ended = False
        self.yield_thread: Callable[[], None] = lambda: None
        self._was_cancelled = False
        self._prepare_io()
        self._wakeup = Signal()
        self._is_woken = True
        self._loop: Any = None
        self._thread_id = 0

    def _prepare_io(self) -> None:
        self._tasks = BackgroundTasks()
        self._pool = AsyncConnectionPool(self._session, self._tasks)
        self._leader_pool = AsyncConnectionPool(self._session, self._tasks)
        self._runner = AsyncRunner("queue consumer", self._session, self._pool, self._tasks)
        self._channels: dict[Leader, _Channel] = {}

    def wake(self) -> None:
        """Plan again soon. Safe from any thread or signal handler."""
        if self._is_woken:
            return
        self._is_woken = True
        with contextlib.suppress(RuntimeError):  # the loop has ended
            if not isinstance(self._loop, asyncio.AbstractEventLoop):
                self._loop.run_sync_soon(self._wakeup.notify)
            elif threading.get_ident() == self._thread_id:
                self._wakeup.notify()
            else:
                self._loop.call_soon_threadsafe(self._wakeup.notify)

    def request_close(self) -> None:
        """Make `serve` give up the records, leave the group and return. Takes no lock."""
        self.core.closing = True
        if (run := self.core.run) is not None:
            run.stopping = True
        self.wake()

    def close_after_fork(self) -> None:
        """In a forked child, give up the sockets, so that the parent's locks end with it."""
        self._is_woken = True
        self._pool.close_after_fork()
        self._leader_pool.close_after_fork()

    async def serve(self) -> None:
        """Run until the consumer closes."""
        self._runner.check_open()
        self._loop, self._thread_id = current_loop(), threading.get_ident()
        try:
            self._tasks.ensure_running(_COORDINATOR, self._send_heartbeats)
            while (wait_s := self._step()) is not None:
                await self._wakeup.wait(max(wait_s, _TIMER_S_MIN))
            await self._runner.run(leave(self._session, self.core.membership))
        except Exception as error:
            self.end(error)
            raise
        except asyncio.CancelledError:
            self._was_cancelled = True
            raise
        finally:
            self.end()
            with anyio.CancelScope(shield=True):
                await self._leader_pool.close()
                await self._pool.close()
                await self._tasks.end()

    async def finish_if_cancelled(self) -> None:
        """Send the acknowledgements and leave the group, if other code has cancelled `serve`.

        An asyncio program often cancels all tasks, and only then closes its resources.
        """
        if self._was_cancelled:
            self._was_cancelled = False
            self.has_ended = False
            self._prepare_io()
            await self.serve()

    def end(self, cause: BaseException | None = None) -> None:
        """Fail whatever still waits, also if a cancellation or an error has ended `serve`."""
        with self.lock:
            if self.has_ended:
                return
            self.core.network_failure = cause
            error = self.core.closed_error("the consumer's background task has ended")
            self.has_ended = self.core.closing = self._runner.closed = True
            if self.core.run is not None:
                self.core.run.fail(error)
            for leader in list(self.core.fetcher.leaders.values()):
                self.core.fetcher.on_disconnect(leader, error, self._session.clock())
            if not self._was_cancelled:  # `finish_if_cancelled` reclaims the locks by their records
                self.core.ledger.discard_records()
            for channel in self._channels.values():
                channel.replies.clear()
            for notify in list(self.waiters):
                notify()

    def _step(self) -> float | None:
        """Apply the responses, and plan; return the seconds until the next step."""
        fetcher = self.core.fetcher
        with self.lock:
            now, self._is_woken = self._session.clock(), True
            was_closing = self.core.closing
            for leader, channel in self._channels.items():
                self._collect(leader, channel, now)
            due_at = self.core.plan(now)
            self._dispatch()
            if fetcher.needs_metadata(now):
                self._tasks.ensure_running(_METADATA, self._refresh_metadata)
            for leader in fetcher.doubtful(now):
                self._tasks.ensure_running(leader.address, self._try_other_connection, leader)
            self._is_woken = False
            self._notify_waiters()
        if due_at is None:
            return None
        # `request_close` takes no lock, so its wakeup may have come during this step.
        return due_at - now if self.core.closing == was_closing else 0.0

    def _notify_waiters(self) -> None:
        for notify, holds in self.waiters.copy().items():  # callers change it without the lock
            if holds():
                notify()

    def _on_fetched(self, leader: Leader, channel: _Channel) -> None:
        """Pass records to the program at once, so that it need not wait for the next plan."""
        try:
            with self.lock:
                self._collect(leader, channel, now := self._session.clock())
                if self.core.run is None:
                    self._notify_waiters()
                else:
                    self.core.supervise(self.core.run, now)
                is_lone = self.core.ledger.unstarted_count == 1
            if is_lone:
                self.yield_thread()
        finally:
            self.wake()

    def _collect(self, leader: Leader, channel: _Channel, now: float) -> None:
        fetcher, error = self.core.fetcher, None
        for exchange, reply in list(channel.replies.items()):
            error = error or reply.error
            if (response := reply.response) is not None:
                del channel.replies[exchange]
                fetcher.on_response(exchange, response.error or response.message, now)
        if (connection := channel.connection) is None:
            return
        leader.on_reads(connection.core.reads, now)
        if connection.closed:
            error = error or ConnectionLostError(connection.name, "it was closed")
            fetcher.on_disconnect(leader, error, now)

    def _dispatch(self) -> None:
        for leader, channel in list(self._channels.items()):
            if leader.unsent or leader.error:
                channel.has_requests.notify()
            if leader.error:
                del self._channels[leader]
                if channel.connection is not None:
                    channel.connection.closed = True
                    self._tasks.start(channel.connection.close, str(leader.error))
        for leader in self.core.fetcher.leaders.values():
            if leader not in self._channels:
                self._channels[leader] = _Channel()
                self._tasks.start(self._send_requests, leader, self._channels[leader])

    async def _send_requests(self, leader: Leader, channel: _Channel) -> None:
        on_fetched = partial(self._on_fetched, leader, channel)
        try:
            timeout_s = connect_timeout_s(leader.failures)
            connection = await self._leader_pool.connect(leader.address, timeout_s)
            channel.connection, connection.on_closed = connection, self.wake
            leader.has_connected = True
            self.wake()
            while leader.error is None:
                if not leader.unsent:
                    await channel.has_requests.wait()
                    continue
                exchange = leader.unsent.popleft()
                on_done = on_fetched if exchange is leader.fetch else self.wake
                reply = await connection.send_request(exchange.request, on_done=on_done)
                channel.replies[exchange] = reply
                if reply.done:
                    self.wake()
        except ClientError as error:
            with self.lock:
                self._collect(leader, channel, self._session.clock())
                self.core.fetcher.on_disconnect(leader, error, self._session.clock())
            self.wake()

    async def _try_other_connection(self, leader: Leader) -> None:
        silent_since = leader.silent_since()
        call = Call(leader.address, MetadataRequest(()), RESPONSE_TIMEOUT_S)
        with contextlib.suppress(ClientError):  # a later step tries again
            await self._leader_pool.for_leader_checks().call(call)
            with self.lock:
                if leader.silent_since() == silent_since:
                    leader.reached_at = self._session.clock()

    async def _refresh_metadata(self) -> None:
        fetcher, clock, pause_s = self.core.fetcher, self._session.clock, _METADATA_PAUSE_S
        with self.lock:
            operation = fetcher.fetch_metadata(clock())
        try:
            await self._runner.run(operation)
            with self.lock:
                fetcher.on_success(_METADATA)
                fetcher.on_metadata(clock())
        except ClientError as error:
            with self.lock:
                pause_s += fetcher.on_problem(_METADATA, error, clock())
        self.wake()
        await anyio.sleep(pause_s)
        self.wake()

    async def _send_heartbeats(self) -> None:
        core, session, backoff = self.core, self._session, self._session.backoff()
        options, is_checked = self._options, not self._options.create
        while not core.closing:
            has_responded = False
            with self.lock:
                core.membership.job_started_at = core.ledger.oldest_start()
            try:
                if not (options.create or core.membership.joined):
                    await self._runner.run(require_queue(session, options.group, options.topics))
                    if core.closing:
                        return
                if not is_checked:
                    check = warn_of_other_queues(session, options.group, options.topics)
                    is_checked = await self._runner.run(check)
                    if is_checked:
                        continue  # the consumer may be closing by now
                heartbeat = send_heartbeat(session, core.membership, backoff.failures)
                has_responded = await self._runner.run(heartbeat)
                with self.lock:
                    core.fetcher.on_success(_COORDINATOR)
                    core.on_heartbeat()
            except ClientError as error:
                with self.lock:
                    refusal = self._old_broker_error() or error
                    core.fetcher.on_problem(_COORDINATOR, refusal, session.clock())
                    if refusal.code == ErrorCode.UNKNOWN_GROUP:  # joining may not create it
                        core.fetcher.fatal[_COORDINATOR] = refusal
            self.wake()
            if has_responded:
                is_checked = True
                backoff.reset()
            else:
                await anyio.sleep(backoff.next_wait_s())

    def _old_broker_error(self) -> ClientError | None:
        """Explain a refusal by a broker without queues, which only reports an invalid request."""
        for connection in filter(
            None, map(self._pool.ready, self._session.cluster.brokers.values())
        ):
            try:
                connection.core.version(ApiKey.QUEUE_FETCH)
            except ProtocolViolationError:
                detail = "this release has no queues; upgrade the cluster"
                return error_for(ErrorCode.UNSUPPORTED_API, f"broker {connection.name}", detail)
        return None
