"""The handler calls of the async consumer's ``run``; ``_group.workers`` schedules the records."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_client._aio._primitives import IS_ASYNC, caller_id, checkpoint_if_cancelled, resolve
from streambus_client._arguments import check_result
from streambus_client._group.core import HANDLING
from streambus_client._group.failure_log import log_verdict, logging_callback_errors
from streambus_client._group.hazards import reset_output
from streambus_client._group.retries import ATTEMPT
from streambus_client._group.workers import Action
from streambus_client.errors import DecodeError

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._aio._consumer_io import AsyncFetchingClient
    from streambus_client._group.core import GroupCore
    from streambus_client._group.workers import Task, Workers
    from streambus_client._typed.decoder import Decoder


class AsyncWorkerPool:
    """Decodes the records of one run, calls the handler, and reports its failures.

    Args:
        client: the consumer; its lock guards ``workers`` and ``group``.
        workers: the scheduler that assigns fetched records to the workers.
        group: the member, to which workers report finished records.
        dead_letter: stores a record whose retries are exhausted; None without such a topic.

    Attributes:
        caller: identifies the thread or task that called ``run``.
        workers: the scheduler.
    """

    def __init__(
        self,
        client: AsyncFetchingClient,
        workers: Workers,
        group: GroupCore,
        dead_letter: Callable[[Task, BaseException], Any] | None,
    ) -> None:
        self.caller = caller_id()
        self.workers = workers
        self._client = client
        self._group = group
        self._lock = client._lock
        self._handle = workers.options.handler
        self._dead_letter = dead_letter
        self._callers = {self.caller}  # each worker adds itself
        self._has_ended = False  # once set, the outcomes of late handlers are ignored

    def called_from_run(self) -> bool:
        """Whether the caller is a worker, or has called ``run``."""
        return caller_id() in self._callers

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
        if (transform := self.workers.transform) is not None:
            HANDLING.set(None)  # only the transaction may commit the record
            outcome: bool | Exception = await transform(task, argument)
            self._group.hazards.check_output()
            return (
                outcome
                if isinstance(outcome, bool)
                else await self._on_failure(task, argument, outcome)
            )
        try:
            result = self._handle(argument)
            if result is not None:
                result = await resolve(result)
            if not self._group.options.manual:
                self._group.hazards.check_output(may_raise=True)
        except Exception as error:  # noqa: BLE001 - user code may raise anything
            is_finished = await self._on_failure(task, argument, error)
            reset_output()
            return is_finished
        if result is not None:
            self._group.hazards.on_result(result)
        return True

    async def _decode(self, task: Task, decoder: Decoder) -> object:
        """Return the handler's argument; None if the run ends while a schema is unavailable.

        A batch is cut short before an undecodable record, so that the record fails alone.
        """
        client = self._client
        while isinstance(decoded := decoder.decode_prefix(task.records), int):
            if self.workers.stopping:
                return None
            await client._run(decoder.fetch(client._session, decoded, task.record))
        if task.batch is not None:
            with self._lock:
                self.workers.split(task, len(decoded))
        return task.argument(decoded)

    async def _on_undecodable(self, task: Task, decoder: Decoder, error: DecodeError) -> bool:
        failure = await self._client._run(decoder.diagnose(self._client._session, error))
        with self._lock:
            self.workers.split(task, 1)
        return await self._on_failure(task, task.argument(task.records), failure)

    async def _on_failure(self, task: Task, argument: object, error: Exception) -> bool:
        """Report a failed attempt; return whether a dead letter has finished the task."""
        HANDLING.set(None)  # a commit in `on_error` must not cover the failed record
        if IS_ASYNC:
            await checkpoint_if_cancelled()  # a cancelled handler has not failed
        with self._lock:
            if self._has_ended:
                return False
            verdict = self.workers.on_failure(task, error)
        log_verdict(verdict, error)
        if verdict.action is Action.POSTPONE:
            return False
        if (on_error := self.workers.options.on_error) is not None:
            with logging_callback_errors():
                check_result("on_error", await resolve(on_error(argument, error, verdict.attempt)))
        if verdict.action is not Action.DEAD_LETTER:
            return False
        assert self._dead_letter is not None
        await self._dead_letter(task, error)
        with self._lock:
            self.workers.on_dead_letter(task)
        return True
