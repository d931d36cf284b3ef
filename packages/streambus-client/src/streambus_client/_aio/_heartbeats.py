"""The two background tasks of an async group member.

One task sends heartbeats, so that a slow application's session does not expire. The other commits
the offsets of processed records each second. The membership logic is in ``_group.core``. Rebalance
callbacks run in the application's task, during its calls to the consumer.
"""

from __future__ import annotations

import contextlib
import inspect
import logging
import math
import weakref
from functools import partial
from typing import TYPE_CHECKING, Protocol, TypeVar

import anyio

from streambus_client._aio._callers import calling_task
from streambus_client._aio._signal import Signal
from streambus_client._aio._worker_pool import WorkerTasks
from streambus_client._callbacks import renotify_if_interrupted
from streambus_client._group.core import GroupCore
from streambus_client._group.dead_letter_topic import check_dead_letter_topic
from streambus_client._group.failure_log import log_failed_run
from streambus_client._group.workers import Workers, already_running_error, check_start
from streambus_client.errors import ClientClosedError, ClientError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from contextlib import AbstractAsyncContextManager

    from streambus_client._aio._consumer_io import AsyncFetchingClient
    from streambus_client._group.options import GroupOptions, OnPartitions
    from streambus_client._group.workers import Task
    from streambus_client._types import Record, TopicPartition

    OpenSink = Callable[[str], AbstractAsyncContextManager["AsyncDeadLetterSink"]]

T = TypeVar("T")

COMMIT_S = 1.0
_YIELD_INTERVAL_S, _YIELD_SLEEP_S = 0.1, 0.001
"""How often, and for how long, the consumer sleeps to let the heartbeat task run.

This matters if the application never yields to the event loop.
"""
_ERROR_BACKOFF_S = 0.5
_log = logging.getLogger("streambus_client")
ASSIGNMENT_CHECK_S = 0.1
"""How often a consumer that waits for records checks for assignment changes."""
WORK_CHECK_S = 0.02
"""How often, in seconds, the consumer checks for work during ``run``, such as a due retry."""


class AsyncDeadLetterSink(Protocol):
    """The destination of records whose retries are exhausted."""

    async def dead_letter(self, task: Task, error: BaseException) -> None:
        """Write the record to the dead letter topic and commit its offset, atomically."""


class AsyncHeartbeats:
    """Sends a member's heartbeats and periodic commits.

    Args:
        client: the consumer.
        options: the member's options.

    Attributes:
        group: the state that the tasks share with the program.
    """

    def __init__(self, client: AsyncFetchingClient, options: GroupOptions) -> None:
        random = client._session.options.random
        self.group = GroupCore(client._core, options, lambda: f"{random.getrandbits(64):016x}")
        self._client: AsyncFetchingClient = weakref.proxy(client)  # tasks must not keep it alive
        self._run, self._session = client._run, client._session
        self._running: set[int] = set()  # the ids of the tasks of `work`
        self._feeder = 0  # the id of the task that called `work`
        self._workers: Workers | None = None  # during `work`
        self._core = client._core
        self._yield_at = 0.0
        self._changed = Signal()
        self._started = self._closing = False

    # --- Background -------------------------------------------------------------------------------

    def start(self) -> None:
        """Start joining the group, unless already started."""
        if self.group.membership.topics and not self._closing:
            self._started = True
            for step in (self._send_heartbeat, self._commit):
                self._client._tasks.ensure_running(step, self._run_loop, step)

    async def part(self) -> None:
        """Commit the offsets of processed records, and leave the group."""
        if self._workers is not None:
            self.stop()
            stop_timeout_s = self._workers.options.stop_timeout or 0.0
            with anyio.move_on_after(stop_timeout_s + self._session.options.request_timeout_s):
                while self._running:
                    await self._changed.wait()
        if self._started and not self._closing:
            self._closing = True
            await self._run(self.group.part())

    async def _run_loop(self, step: Callable[[], Awaitable[None]]) -> None:
        while not self._closing:
            try:
                await step()
            except ClientClosedError:
                return
            except Exception:  # noqa: BLE001 - a bug, or a signal handler's error
                _log.exception("a background heartbeat or commit failed")
                await anyio.sleep(_ERROR_BACKOFF_S)

    async def _send_heartbeat(self) -> None:
        pause_s = await self._run(self.group.heartbeat())
        self._changed.notify()
        if pause_s:
            await anyio.sleep(pause_s)

    async def _commit(self) -> None:
        await anyio.sleep(COMMIT_S)
        await self._run(self.group.commit_done())

    # --- Records ----------------------------------------------------------------------------------

    async def poll(
        self,
        take: Callable[[float], T | None],
        timeout: float | None,
        can_take: Callable[[], bool] | None = None,
        *,
        stoppable: bool = False,
    ) -> T | None:
        """Wait for the next records and return the result of ``take``; None on timeout.

        Unless commits are manual or transactional, this call marks the previously delivered records
        as processed.

        Nothing is awaited after records are taken: a cancelled call loses no record.
        ``can_take`` says whether ``take`` would succeed; by default, if any record is buffered.
        """
        client, group = self._client, self.group
        clock, fetcher = client._session.clock, client._core.fetcher
        deadline = math.inf if timeout is None else clock() + timeout
        group.hazards.on_read(calling_task())
        group.on_poll(clock())
        self.start()
        await self._maybe_yield()
        polled = False  # send and receive once, even with a zero timeout
        while not (stoppable and self._core.stopped):
            client._check_open()
            await self._apply_assignment()
            group.membership.on_poll(clock())  # a program that waits here is not stalled
            group.sync_positions()
            if client._options.prefetch_bytes_max and fetcher.has_records():
                await client._send_fetches()
            if taken := self._take(take, clock()):
                return taken
            left_s = min(max(deadline - clock(), 0.0), ASSIGNMENT_CHECK_S)
            if polled and not left_s:
                fetcher.raise_failure()
                await anyio.lowlevel.checkpoint()
                return None
            polled = True
            if fetcher.readers and group.membership.may_read(clock()):
                await client._fetch_once(clock() + left_s, can_take or fetcher.has_records)
                client._raise_unreachable()
            elif not group.has_updates():
                await self._changed.wait(left_s)
        return None

    async def next_record(self) -> Record | None:
        """Wait for the next record, and return it; None after ``stop``."""
        group, now = self.group, self._session.clock()
        if now < self._yield_at and not (self._core.stopped or group.has_updates()):
            group.on_poll(now)  # the usual case: nothing is awaited
            record = self._take(group.take_one, now)
            if record is not None:
                return record
        return await self.poll(group.take_one, None, stoppable=True)

    def _take(self, take: Callable[[float], T | None], now: float) -> T | None:
        """Take records; if a signal handler raises meanwhile, they are delivered again."""
        self._core.fetcher.undo.clear()
        try:
            return take(now)
        except ClientError:  # our own errors leave a consistent state
            raise
        except BaseException as error:
            self.group.recover(now)
            self._client._rewind_if_interrupted(error)
            raise
        finally:
            self.group.is_delivering = False

    async def _maybe_yield(self) -> float:
        """Yield to the event loop periodically; return the time of the next yield."""
        now = self._session.clock()
        if now >= self._yield_at:
            self._yield_at = now + _YIELD_INTERVAL_S
            await anyio.sleep(_YIELD_SLEEP_S)
        return self._yield_at

    async def _apply_assignment(self) -> None:
        """Apply assignments and revocations, and run the callbacks."""
        group = self.group
        if group.has_updates():
            group.raise_failure()
            group.apply_assignment()
            await _run_callback(group.options.on_revoked, group.revoked)
            await self._run(group.release_revoked())
            while group.unchecked:  # use a background task, which survives a cancelled caller
                await self._client._run_shared(
                    "the offsets", lambda: self._run(group.validate_positions())
                )
            await _run_callback(group.options.on_assigned, group.assigned)

    # --- Workers ----------------------------------------------------------------------------------

    def stop(self) -> None:
        """Make ``work`` return once the records in progress are finished."""
        self.group.stop()
        if (workers := self._workers) is not None:
            workers.stopping = True

    def check_not_running(self) -> None:
        """Reject polling while ``work`` is running."""
        if self._running:
            raise already_running_error()

    def check_may_seek(self) -> None:
        """Reject a seek while ``work`` is running, except from its callbacks."""
        if self._running and anyio.get_current_task().id != self._feeder:
            raise already_running_error()

    def called_from_run(self) -> bool:
        """Whether the calling task is a worker, or the task that called ``work``."""
        return bool(self._running) and anyio.get_current_task().id in self._running

    async def work(
        self, workers: Workers, open_sink: OpenSink, on_started: Callable[[], None]
    ) -> None:
        """Handle the records in tasks, until ``stop`` or a failure."""
        group, topic = self.group, workers.options.dead_letters
        check_start(group.membership.topics, topic, running=bool(self._running))
        group.begin_run(workers, self._session.clock())
        try:
            self._feeder, self._workers = anyio.get_current_task().id, workers
            self._running.add(self._feeder)
            if group.is_run_stopped:
                workers.stopping = True
            checked = False
            while not (checked or workers.stopping):
                checked = await self._run(check_dead_letter_topic(self._session, workers.options))
                on_started()
            async with contextlib.AsyncExitStack() as stack:
                dead_letter = None
                if topic is not None:
                    dead_letter = (await stack.enter_async_context(open_sink(topic))).dead_letter
                pool = WorkerTasks(self._client, group, workers, dead_letter, self._client._arrived)
                await self._feed(workers, pool)
        except BaseException as error:
            workers.fail(error)
            raise
        finally:
            self._workers = None
            self._running.clear()
            self._changed.notify()
            group.end_run(workers.failure, self._session.clock())
            log_failed_run(group.options.group, workers.failure)
        if workers.failure is not None:
            raise workers.failure

    async def _feed(self, workers: Workers, pool: WorkerTasks) -> None:
        """Start the workers and give them records; cancel those that exceed the stop timeout."""
        group = self.group
        feed, can_feed = partial(group.dispatch, workers), partial(group.can_dispatch, workers)
        async with anyio.create_task_group() as tasks:
            for _ in range(workers.count):
                tasks.start_soon(self._worker, pool)
            try:
                while not workers.stopping:
                    await self.poll(feed, WORK_CHECK_S, can_feed)
                    pool.wake()
            except Exception as error:  # noqa: BLE001 - raised by `work`, not in an exception group
                workers.fail(error)
            finally:
                pool.end()
            if workers.options.stop_timeout is not None:
                tasks.cancel_scope.deadline = self._session.clock() + workers.options.stop_timeout

    async def _worker(self, pool: WorkerTasks) -> None:
        self._running.add(anyio.get_current_task().id)
        await pool.work(self._maybe_yield)


async def _run_callback(call: OnPartitions | None, unreported: list[TopicPartition]) -> None:
    partitions = list(unreported)
    del unreported[:]
    if call is not None and partitions:
        with renotify_if_interrupted(unreported, partitions):
            result = call(partitions)
            if inspect.isawaitable(result):
                await result
