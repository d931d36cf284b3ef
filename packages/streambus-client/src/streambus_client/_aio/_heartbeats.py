"""The two background tasks of an async group member.

One task sends heartbeats, so that a slow application's session does not expire. The other commits
the offsets of processed records each second. The membership logic is in ``_group.core``. Rebalance
callbacks run in the application's task, during its calls to the consumer.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import math
import weakref
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

import anyio

from streambus_client._aio._signal import Signal
from streambus_client._callbacks import renotify_if_interrupted
from streambus_client._group.core import HANDLING, GroupCore
from streambus_client._group.workers import Workers, already_running_error, check_start
from streambus_client.errors import ClientClosedError, ClientError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from contextlib import AbstractAsyncContextManager

    from streambus_client._aio._consumer_io import AsyncFetchingClient
    from streambus_client._group.options import GroupOptions, OnPartitions, Order
    from streambus_client._group.retries import Retry
    from streambus_client._group.workers import Task
    from streambus_client._types import Record, TopicPartition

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
        self._yield_at = 0.0
        self._changed = Signal()
        self._started = self._closing = self._stopped = False

    # --- Background -------------------------------------------------------------------------------

    def start(self) -> None:
        """Start joining the group, unless already started."""
        if self.group.membership.topics and not self._closing:
            self._started = True
            for step in (self._send_heartbeat, self._commit):
                self._client._tasks.ensure_running(step, self._run_loop, step)

    async def part(self) -> None:
        """Commit the offsets of processed records, and leave the group."""
        if self._running:
            self.stop()
            with anyio.move_on_after(self._session.options.request_timeout_s):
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
        group.on_poll(clock())
        self.start()
        await self._maybe_yield()
        polled = False  # send and receive once, even with a zero timeout
        while True:
            client._check_open()
            await self._apply_assignment()
            group.membership.on_poll(clock())  # a program that waits here is not stalled
            group.sync_positions()
            if client._options.prefetch_bytes_max and fetcher.has_records():
                await client._send_fetches()
            fetcher.undo.clear()
            taken = take(clock())
            if taken:
                group.is_delivering = False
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

    async def next_record(self) -> Record:
        """Wait for the next record, and return it."""
        group, now = self.group, self._session.clock()
        if now < self._yield_at and not group.has_updates():  # the usual case: nothing is awaited
            group.on_poll(now)
            record = group.take_one(now)
            group.is_delivering = False
            if record is not None:
                return record
        while True:
            record = await self.poll(group.take_one, None)
            if record is not None:
                return record

    async def _maybe_yield(self) -> None:
        """Yield to the event loop periodically."""
        now = self._session.clock()
        if now >= self._yield_at:
            self._yield_at = now + _YIELD_INTERVAL_S
            await anyio.sleep(_YIELD_SLEEP_S)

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
        self._stopped = True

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
        self,
        handle: Callable[[Record], Any],
        count: int,
        order: Order,
        retry: Retry | None,
        dead_letters: str | None,
        open_sink: Callable[[str], AbstractAsyncContextManager[AsyncDeadLetterSink]],
    ) -> None:
        """Handle the records in tasks, until ``stop`` or a failure."""
        group, workers = self.group, Workers(count, order, retry)
        check_start(group.membership.topics, dead_letters, running=bool(self._running))
        feed, can_feed = partial(group.dispatch, workers), partial(group.can_dispatch, workers)
        group.work(parallel=True)
        try:
            self._feeder = anyio.get_current_task().id
            self._running.add(self._feeder)
            async with contextlib.AsyncExitStack() as stack:
                dead_letter = None
                if dead_letters is not None:
                    sink = await stack.enter_async_context(open_sink(dead_letters))
                    dead_letter = sink.dead_letter
                pool = _WorkerTasks(
                    group, workers, handle, dead_letter, self._session.clock, self._client._arrived
                )
                async with anyio.create_task_group() as tasks:
                    for _ in range(count):
                        tasks.start_soon(self._worker, pool)
                    try:
                        while pool.failure is None and not self._stopped:
                            await self.poll(feed, WORK_CHECK_S, can_feed)
                            pool.wake()
                    except Exception as error:  # noqa: BLE001 - raised below, not in an exception group
                        pool.failure = pool.failure or error
                    finally:
                        pool.end()
        finally:
            self._stopped = False
            self._running.clear()
            self._changed.notify()
            group.work(parallel=False)
        if pool.failure is not None:
            raise pool.failure

    async def _worker(self, pool: _WorkerTasks) -> None:
        self._running.add(anyio.get_current_task().id)
        await pool.work(self._maybe_yield)


class _WorkerTasks:
    """The worker tasks of one ``run`` call.

    ``feeder`` wakes the task that supplies the workers with records.
    """

    def __init__(
        self,
        group: GroupCore,
        workers: Workers,
        handle: Callable[[Record], Any],
        dead_letter: Callable[[Task, BaseException], Awaitable[Any]] | None,
        clock: Callable[[], float],
        feeder: Signal,
    ) -> None:
        self.failure: Exception | None = None
        self.clock = clock
        self._group = group
        self._workers = workers
        self._handle = handle
        self._dead_letter = dead_letter
        self._feeder = feeder
        self._work_available = Signal()
        self._stopping = False

    def wake(self) -> None:
        """Wake the idle workers if a record is ready."""
        if self._workers.ready:
            self._work_available.notify()

    def end(self) -> None:
        """Stop the workers from starting further records."""
        self._stopping = True
        self._work_available.notify()

    async def work(self, maybe_yield: Callable[[], Awaitable[None]]) -> None:
        """Run one worker's loop."""
        group, workers, clock = self._group, self._workers, self.clock
        while not self._stopping:
            task = group.begin_task(workers, clock())
            if task is None:
                if workers.has_backlog and not workers.ready:
                    self._feeder.notify()
                await self._work_available.wait()
                continue
            handled = False
            try:
                handled = await self._run_handler(task)
            finally:
                group.end_task(workers, task, clock(), handled=handled)
            await maybe_yield()

    async def _run_handler(self, task: Task) -> bool:
        """Run the handler on a record; return whether the record is finished."""
        HANDLING.set((task.claim, task.record.offset))
        try:
            result = self._handle(task.record)
            if result is not None and inspect.isawaitable(result):
                await _await_handler(result)
        except Exception as error:  # noqa: BLE001 - raised by `work`, or tried again
            if self._workers.on_failure(task, self.clock()):
                return False
            return await self._dead_letter_or_fail(task, error)
        return True

    async def _dead_letter_or_fail(self, task: Task, error: Exception) -> bool:
        if self._dead_letter is not None:
            try:
                await self._dead_letter(task, error)
            except ClientError as write_error:
                error = write_error
            else:
                return True
        self.failure = self.failure or error
        return False


async def _await_handler(handling: Awaitable[object]) -> None:
    """Await a handler; treat the cancellation of a task that it awaits as a handler failure."""
    try:
        await handling
    except asyncio.CancelledError as error:
        worker = asyncio.current_task()
        if worker is None or worker.cancelling():
            raise
        raise RuntimeError("the handler awaited something that was cancelled") from error


async def _run_callback(call: OnPartitions | None, unreported: list[TopicPartition]) -> None:
    partitions = list(unreported)
    del unreported[:]
    if call is not None and partitions:
        with renotify_if_interrupted(unreported, partitions):
            result = call(partitions)
            if inspect.isawaitable(result):
                await result
