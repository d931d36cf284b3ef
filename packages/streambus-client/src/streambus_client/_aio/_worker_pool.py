"""The worker tasks behind ``AsyncConsumer.run``; ``_group.workers`` schedules their records."""

from __future__ import annotations

import asyncio
import inspect
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import anyio

from streambus_client._aio._signal import Signal
from streambus_client._aio._tasks import BackgroundTasks
from streambus_client._group.core import HANDLING
from streambus_client._group.failure_log import log_unfinished, log_verdict, logging_callback_errors
from streambus_client._group.retries import ATTEMPT
from streambus_client._group.workers import Action
from streambus_client.errors import DecodeError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from streambus_client._aio._decoding import AsyncDecodingClient
    from streambus_client._group.core import GroupCore
    from streambus_client._group.workers import Task, Workers
    from streambus_client._typed.decoder import Decoder


class WorkerTasks:
    """The worker tasks of one run.

    Args:
        client: the consumer, which decodes typed topics.
        group: the member, to which workers report finished records.
        workers: the scheduler that assigns fetched records to the tasks.
        dead_letter: stores a record whose retries are exhausted; None without such a topic.
        feeder: wakes the task that supplies the workers with records.
    """

    def __init__(
        self,
        client: AsyncDecodingClient,
        group: GroupCore,
        workers: Workers,
        dead_letter: Callable[[Task, BaseException], Awaitable[Any]] | None,
        feeder: Signal,
    ) -> None:
        self._client = client
        self._group = group
        self._workers = workers
        self._handle = workers.options.handler
        self._dead_letter = dead_letter
        self._feeder = feeder
        self._work_available = Signal()

    def wake(self) -> None:
        """Wake the idle workers if a record is ready."""
        if self._workers.ready:
            self._work_available.notify()

    def end(self) -> None:
        """Stop the workers from starting further records."""
        self._workers.stopping = True
        self._work_available.notify()

    async def work(self, maybe_yield: Callable[[], Awaitable[float]]) -> None:
        """Run one worker's loop; ``maybe_yield`` returns the time at which to call it again."""
        group, workers, clock = self._group, self._workers, self._group.session.clock
        yield_at = 0.0
        while not workers.stopping:
            task = group.begin_task(workers, clock())
            if task is None:
                if workers.has_backlog and not workers.ready:
                    self._feeder.notify()
                await self._work_available.wait()
                continue
            handled = False
            try:
                handled = await self._run_handler(task)
            except Exception as error:  # noqa: BLE001 - raised by `run`
                workers.fail(error)
            except BaseException:
                log_unfinished(task)
                raise
            finally:
                now = clock()
                group.end_task(workers, task, now, handled=handled)
            if now >= yield_at:
                yield_at = await maybe_yield()

    async def _run_handler(self, task: Task) -> bool:
        """Run the handler on a task; return whether the task is finished."""
        if self._group.options.manual:
            HANDLING.set(task)
        if ATTEMPT.get() != task.failures + 1:
            ATTEMPT.set(task.failures + 1)
        argument: object = task.record if task.batch is None else task.batch.copy()
        if (decoder := self._client._decoder) is not None:
            try:
                argument = await self._decode(task, decoder)
            except DecodeError as error:
                return await self._on_undecodable(task, decoder, error)
            if argument is None:
                return False
        if (transform := self._workers.transform) is not None:
            HANDLING.set(None)  # only the transaction may commit the record
            outcome: bool | Exception = await transform(task, argument)
            return (
                outcome
                if isinstance(outcome, bool)
                else await self._on_failure(task, argument, outcome)
            )
        try:
            result = self._handle(argument)
            if result is not None and inspect.isawaitable(result):
                result = await await_handler(result)
        except Exception as error:  # noqa: BLE001 - user code may raise anything
            return await self._on_failure(task, argument, error)
        if result is not None:
            self._group.hazards.on_result(result)
        return True

    async def _decode(self, task: Task, decoder: Decoder) -> object:
        """Return the handler's argument; None if the run ends while a schema is unavailable.

        A batch is cut short before an undecodable record, so that the record fails alone.
        """
        client = self._client
        while isinstance(decoded := decoder.decode_prefix(task.records), int):
            if self._workers.stopping:
                return None
            await client._run(decoder.fetch(client._session, decoded, task.record))
        if task.batch is not None:
            self._workers.split(task, len(decoded))
        return task.argument(decoded)

    async def _on_undecodable(self, task: Task, decoder: Decoder, error: DecodeError) -> bool:
        failure = await self._client._run(decoder.diagnose(self._client._session, error))
        self._workers.split(task, 1)
        return await self._on_failure(task, task.argument(task.records), failure)

    async def _on_failure(self, task: Task, argument: object, error: Exception) -> bool:
        """Report a failed attempt; return whether a dead letter has finished the task."""
        HANDLING.set(None)  # a commit in `on_error` must not cover the failed record
        await anyio.lowlevel.checkpoint_if_cancelled()  # a cancelled handler has not failed
        verdict = self._workers.on_failure(task, error)
        log_verdict(verdict, error)
        if (on_error := self._workers.options.on_error) is not None:
            with logging_callback_errors():
                if inspect.isawaitable(result := on_error(argument, error, verdict.attempt)):
                    await await_handler(result)
        if verdict.action is not Action.DEAD_LETTER:
            return False
        assert self._dead_letter is not None
        await self._dead_letter(task, error)
        self._workers.on_dead_letter(task)
        return True


async def await_handler(handling: Awaitable[object]) -> object:
    """Await a handler; treat the cancellation of a task that it awaits as a handler failure."""
    try:
        return await handling
    except asyncio.CancelledError as error:
        worker = asyncio.current_task()
        if worker is None or worker.cancelling():
            raise
        raise RuntimeError("the handler awaited something that was cancelled") from error


@asynccontextmanager
async def run_in_background(
    work: Callable[[Callable[[], None]], Awaitable[None]], stop: Callable[[], None]
) -> AsyncIterator[None]:
    """Run the workers in a background task, so that any task may leave the block."""
    started, errors = anyio.Event(), list[Exception]()

    async def run() -> None:
        try:
            await work(started.set)
        except Exception as error:  # noqa: BLE001 - raised by the block
            errors.append(error)
        finally:
            started.set()

    tasks = BackgroundTasks()  # not the client's: `close` waits for those, and `run` may close
    job = tasks.start(run)
    try:
        await started.wait()
        if not errors:
            yield
    finally:
        stop()
        with anyio.CancelScope(shield=True):
            await job.finished.wait()
    if errors:
        raise errors.pop()
