"""The async queue consumer's polls, commits and handler calls."""

from __future__ import annotations

import math
import threading
from functools import partial
from typing import TYPE_CHECKING, Any, Self

from streambus_client._aio._primitives import (
    IS_ASYNC,
    WorkerFailure,
    acquire_contended,
    reported_handler,
)
from streambus_client._aio._queue_io import AsyncQueueClient
from streambus_client._arguments import check_result
from streambus_client._group.causes import OUTAGE_WAIT_S
from streambus_client._group.failure_log import (
    log_failed_run,
    log_unfinished,
    log_verdict,
    logging_callback_errors,
)
from streambus_client._group.hazards import Hazard, reset_output
from streambus_client._group.retries import ATTEMPT
from streambus_client._group.workers import Action
from streambus_client._network.operations import check_login
from streambus_client._queue.tasks import ACCEPT, CURRENT_TASK, RETURN
from streambus_client._typed.reader import TypedReader
from streambus_client._types import Record
from streambus_client.errors import ClientClosedError, DecodeError, InvalidArgumentError
from streambus_client.runtime.clocks import perf_counter
from streambus_protocol import AcknowledgeType

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._aio._result_producer import AsyncResultProducer
    from streambus_client._queue.demand import Run, Worker
    from streambus_client._queue.leader import Outcome
    from streambus_client._queue.tasks import QueueTask
    from streambus_client._telemetry.reporter import Reporter

_SETTLEMENTS: dict[int, str] = {
    AcknowledgeType.ACCEPT: "accept",
    AcknowledgeType.RELEASE: "release",
    AcknowledgeType.RETURN: "postpone",
    AcknowledgeType.REJECT: "reject",
}
"""The names of the spans of the program's acknowledgements."""


class AsyncHandlingClient(AsyncQueueClient, TypedReader):
    """Passes records to the program, and their outcomes to the core."""

    def _init_process_state(self) -> None:
        super()._init_process_state()
        self._reset_telemetry(self._options.group)
        self._result_producer: AsyncResultProducer | None = None

    # --- Polls ------------------------------------------------------------------------------------

    async def _next(self, stops: int) -> Record[Any, Any]:
        self._start_network()
        while not self._core.is_loop_stopped(stops):
            if records := await self._poll(1, math.inf, stops):
                return records[0]
        with self._network.lock:
            self._core.end_loop()
        raise StopAsyncIteration

    async def _poll(
        self,
        count_max: int | None,
        deadline: float,
        stops: int | None = None,
        started_s: float | None = None,
    ) -> list[Record[Any, Any]]:
        """Wait for records. An interruption returns those that were taken to the queue."""
        core, lock, clock = self._core, self._network.lock, self._session.clock
        if IS_ASYNC:
            await self._maybe_yield()
        while not core.is_loop_stopped(stops):
            task = None
            try:
                with lock:
                    task = core.poll(count_max, clock())
                if task is not None:
                    if self._is_plain:
                        return task.records
                    if records := await self._deliver(task, started_s):
                        return records
            except BaseException:
                if task is not None:
                    self._finish(task, RETURN)
                raise
            if not await self._wait_for_records(count_max or 1, deadline, stops):
                break
        return []

    async def _poll_reported(
        self, reporter: Reporter, count_max: int | None, deadline: float
    ) -> list[Record[Any, Any]]:
        started_s = perf_counter()
        try:
            return await self._poll(count_max, deadline, None, started_s)
        except Exception as error:
            reporter.on_polled(started_s, [], error)
            raise

    async def _deliver(self, task: QueueTask, started_s: float | None) -> list[Record[Any, Any]]:
        """Decode and count a task's records; report the ``poll`` that began at ``started_s``."""
        records = task.records if self._decoder is None else await self._decode(task, None)
        if self._may_report and (reporter := self._reporter()) is not None:
            reporter.count_records(records)
            if started_s is not None:
                reporter.on_polled(started_s, records)
        return records

    async def _wait_for_records(self, count: int, deadline: float, stops: int | None) -> bool:
        core, lock, call = self._core, self._network.lock, object()
        try:
            with lock:
                core.polls.on_wait(call, count, self._session.clock())
            self._network.wake()
            await self._wait(lambda: core.is_poll_due() or core.is_loop_stopped(stops), deadline)
        finally:
            with lock:
                core.polls.waiting.pop(call, None)
                if not (is_due := core.is_poll_due()):
                    core.polls.on_timeout(count, self._session.clock())
                limit = None if is_due or stops is not None else core.limit_error()
        if limit is not None:
            raise limit.with_traceback(None)
        if not is_due and stops is None and core.may_be_refused():
            if refusal := core.refusal():
                raise refusal
            await self._run(check_login(self._session))
        return is_due

    async def _decode(self, task: QueueTask, run: Run | None) -> list[Record[Any, Any]]:
        """Decode a task's records, and reject or set aside the undecodable ones.

        After an outage or an error of the deployment, the records return without an attempt.
        """
        decoder = self._decoder
        decoded: list[Record[Any, Any]] = []
        asked = None
        assert decoder is not None
        try:
            while (obstacle := task.decode(decoder, decoded)) is not None:
                if not isinstance(obstacle, int):
                    if not await self._on_undecodable(run, *obstacle):
                        break
                elif asked == (needed := (obstacle, task.records[len(decoded)])):
                    break
                else:
                    asked = needed
                    await self._fetch_schema(*needed)
            else:
                return decoded
        except BaseException:
            self._finish(task, RETURN)
            raise
        self._finish(task, RETURN)
        return []

    async def _on_undecodable(self, run: Run | None, task: QueueTask, error: DecodeError) -> bool:
        """Give an undecodable record its outcome; return whether decoding may continue."""
        assert self._decoder is not None
        try:
            failure = await self._run(self._decoder.diagnose(self._session, error))
            action = await self._on_failure(run, task, failure, task.records)
        finally:
            self._finish(task, RETURN)  # unless it has an outcome
        if action is Action.FAIL:
            raise failure
        return action in (Action.GIVE_UP, Action.SET_ASIDE)

    async def _fetch_schema(self, schema_id: int, record: Record) -> None:
        assert self._decoder is not None
        fetch = partial(self._decoder.fetch, self._session, schema_id, record)
        await self._run_shared((schema_id, record[:3]), lambda: self._run(fetch()))

    def _finish(self, task: QueueTask, outcome: Outcome) -> None:
        with self._network.lock:
            self._core.ledger.finish(task, outcome)

    def _acknowledge(
        self, record: Record[Any, Any], outcome: Outcome, is_reported: bool = False
    ) -> None:
        if self._is_traced and not is_reported and (reporter := self._reporter()) is not None:
            with reporter.acknowledging(_SETTLEMENTS[outcome[0]], record):
                self._acknowledge(record, outcome, True)
            return
        with self._network.lock:
            self._check_record(record)
            if self._core.ledger.results and outcome is ACCEPT and self._core.run is not None:
                self._core.hazards.report(Hazard.DONE_BEFORE_RESULT)
            else:
                self._core.ledger.acknowledge(record, outcome, self._core.current_task())

    def _check_record(self, record: object) -> None:
        if self._core.closing:
            raise ClientClosedError(f"this {type(self).__name__} is closed")
        if not isinstance(record, Record):
            raise InvalidArgumentError("record", f"is a {type(record).__name__}; pass one Record")

    async def _commit(self, deadline: float) -> None:
        with self._network.lock:
            awaited = self._core.begin_commit(self._session.clock())
        task = self._core.current_task()

        def is_settled() -> bool:
            with self._network.lock:
                return not any(self._core.uncommitted(awaited, task))

        await self._wait(is_settled, deadline)
        with self._network.lock:
            self._core.end_commit(awaited)

    # --- Workers ----------------------------------------------------------------------------------

    def _stop_run(self, run: Run) -> None:
        run.stopping = True
        self._network.wake()

    async def _serve(self, run: Run, on_started: Callable[[], None] = lambda: None) -> None:
        core, lock = self._core, self._network.lock
        self._start_network()
        run.options.handler = reported_handler(self._reporter(), run.options.handler)
        run.thread_id = threading.get_ident()
        try:
            with lock:
                core.begin_run(run)
            on_started()
            with self._client_options.logins.shared():
                await self._run_workers(run, self._work)
        except BaseException as error:
            run.fail(error)
            raise
        finally:
            if core.run is run:
                await self._end_run(run)
        if run.failure is not None:
            raise run.failure

    async def _end_run(self, run: Run) -> None:
        with self._network.lock:
            unfinished = self._core.end_run(run)
            producer, self._result_producer = self._result_producer, None
        if producer is not None:
            await producer._shutdown()
        for task in unfinished:
            log_unfinished(task)
        log_failed_run(self._core.membership.group, run.failure)
        if self._closes_after_run:
            await self.close()

    async def _work(self, run: Run, worker: Worker) -> None:
        core, lock, clock = self._core, self._network.lock, self._session.clock
        signal, task = self._new_signal(), None
        ATTEMPT.set(1)  # Python caches the lookup of a context variable only if it is set
        reset_output()
        try:
            while True:
                if not lock.acquire(False):
                    acquire_contended(lock)
                try:
                    now = clock()
                    if worker.is_overdue and task is not None:
                        core.end_task(run, task, now)
                        return
                    worker.task = task = core.next_task(run, signal, task, now)
                finally:
                    lock.release()
                if task is not None:
                    await self._handle(run, task)
                    if IS_ASYNC:  # noqa: SIM102 - the generator removes whole statements
                        if now >= self._yield_at:
                            with lock:  # first, so that a cancellation cannot release it
                                core.end_task(run, task, clock())
                            await self._maybe_yield()
                elif run.stopping:
                    return
                else:
                    await self._wait_on(signal, lambda: signal not in run.idle)
        except WorkerFailure as error:
            run.fail(error)
        finally:
            if worker.is_overdue:
                with lock:
                    core.end_worker(run, worker)
            else:
                self._stop_run(run)

    async def _handle(self, run: Run, task: QueueTask) -> None:
        """Call the handler. The caller accepts the records that have no outcome afterwards."""
        options = run.options
        CURRENT_TASK.set((self._core, task))
        if ATTEMPT.get() != (attempt := task.deliveries[0].attempt):
            ATTEMPT.set(attempt)
        records = task.records if self._decoder is None else await self._decode(task, run)
        if not records:
            return
        try:
            result = await options.handler(records.copy() if options.batch_size else records[0])
            self._core.hazards.check_output(may_raise=True)
        except Exception as error:  # noqa: BLE001 - user code may raise anything
            action = await self._on_failure(run, task, error, records)
            reset_output()
        else:
            if result is not None:
                self._core.hazards.on_result(result, Hazard.FUTURE_ACCEPTED)
            if task.deliveries[0].results and task.needs_result:
                await self._on_result(run, task, records, result)
            return
        if action is Action.SPLIT:
            for half in task.halves():
                if not (run.stopping or half.has_lost_lock):
                    await self._handle(run, half)
                    self._finish(half, ACCEPT)
            self._finish(task, RETURN)  # the records that no half has handled

    async def _on_result(
        self, run: Run, task: QueueTask, records: list[Record[Any, Any]], result: object
    ) -> None:
        from streambus_client._group.result_format import encode_result  # rarely needed

        try:
            await self._store_result(task, encode_result(result))
        except Exception as error:  # noqa: BLE001 - like the handler's errors
            await self._on_failure(run, task, error, records)

    async def _store_result(self, task: QueueTask, value: bytes) -> None:
        """Store a job's result and then accept the job, unless it has an outcome already."""
        core, lock = self._core, self._network.lock
        with lock:
            if (duration_s := core.begin_result(task, self._session.clock())) is None:
                return
            producer = self._result_producer = self._result_producer or self._new_result_producer()
        try:
            await producer.store(task, value, duration_s)
        except Exception:  # after a cancellation, the end of the run returns the job
            with lock:
                core.end_result(task, is_stored=False)
            raise
        with lock:
            core.end_result(task, is_stored=True)

    def _new_result_producer(self) -> AsyncResultProducer:
        from streambus_client._aio._result_producer import AsyncResultProducer  # slow to import

        return AsyncResultProducer(self._client_options, self._options.group)

    async def _on_failure(
        self, run: Run | None, task: QueueTask, error: Exception, records: list[Record[Any, Any]]
    ) -> Action | None:
        """Report a failed attempt, unless its run has ended; return what follows."""
        with self._network.lock:
            if run is not None and run is not self._core.run:
                return None
            verdict = self._core.on_failure(task, error, run)
        log_verdict(verdict, error)
        if verdict.action is Action.POSTPONE:
            return verdict.action
        if run is not None and (on_error := run.options.on_error) is not None:
            argument = records.copy() if run.options.batch_size else records[0]
            with logging_callback_errors():
                check_result("on_error", await on_error(argument, error, verdict.attempt))
        if verdict.action is Action.WAIT and run is not None:
            await self._wait(lambda: run.stopping, self._deadline(OUTAGE_WAIT_S))
        return verdict.action


class RecordLoop:
    """One ``for`` loop over a consumer, which several threads or tasks may have at once."""

    def __init__(self, client: AsyncHandlingClient) -> None:
        self._next = partial(client._next, client._core.stops)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Record[Any, Any]:
        return await self._next()
