"""The worker threads behind ``Consumer.run``; ``_group.workers`` schedules their records."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from functools import partial
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

from streambus_client._arguments import check_result
from streambus_client._clock import monotonic
from streambus_client._group.core import HANDLING
from streambus_client._group.failure_log import log_unfinished, log_verdict, logging_callback_errors
from streambus_client._group.retries import ATTEMPT
from streambus_client._group.workers import Action
from streambus_client.errors import DecodeError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from streambus_client._blocking._decoding import DecodingClient
    from streambus_client._group.core import GroupCore
    from streambus_client._group.workers import Task, Workers
    from streambus_client._typed.decoder import Decoder

_LOCK_RETRY_S = 0.0002


def acquire_contended(lock: threading.RLock) -> None:
    """Acquire a lock that workers take for each record.

    A thread that blocks on the lock gets it without the GIL. That starts a lock convoy, with a
    thread switch for each record.
    """
    while not lock.acquire(False):
        time.sleep(_LOCK_RETRY_S)


class WorkerThreads:
    """The threads that run a handler on the records.

    Args:
        client: the consumer, which decodes typed topics.
        workers: the scheduler that assigns fetched records to the threads.
        group: the member, to which workers report finished records.
        lock: guards ``workers`` and ``group``.
        dead_letter: stores a record whose retries are exhausted; None without such a topic.
        wake_feeder: makes the thread that called ``run`` take more records.

    Attributes:
        caller: the thread that called ``run``.
        workers: the scheduler.
    """

    def __init__(
        self,
        client: DecodingClient,
        workers: Workers,
        group: GroupCore,
        lock: threading.RLock,
        dead_letter: Callable[[Task, BaseException], Any] | None,
        wake_feeder: Callable[[], None],
    ) -> None:
        self.workers = workers
        self._client = client
        self._group = group
        self._lock = lock
        self._handle = workers.options.handler
        self._dead_letter = dead_letter
        self._tasks: list[Task | None] = [None] * workers.count  # in progress, by thread
        self._has_ended = False
        self.caller = threading.current_thread()
        self._wake_feeder = wake_feeder
        self._idle_count = 0
        self._wakeups: SimpleQueue[None] = SimpleQueue()
        self._threads = [
            threading.Thread(
                target=self._run_worker,
                args=(number,),
                name=f"streambus-worker-{number}",
                daemon=True,
            )
            for number in range(workers.count)
        ]

    def start(self) -> None:
        """Start the threads; ``end`` must follow, even if this call is interrupted."""
        for thread in self._threads:
            thread.start()

    def wake(self) -> None:
        """Wake an idle worker if a record is ready; it wakes the next one. Call under the lock."""
        if self._idle_count and self.workers.ready:
            self._idle_count -= 1
            self._wakeups.put(None)

    def end(self) -> None:
        """Start no further records, and wait up to the stop timeout for those in progress.

        A thread cannot be cancelled. A late handler keeps running, and its outcome is ignored.
        """
        self.workers.stopping = True
        timeout_s = self.workers.options.stop_timeout
        deadline = math.inf if timeout_s is None else monotonic() + timeout_s
        for _ in self._threads:
            self._wakeups.put(None)
        for thread in self._threads:
            if thread.ident is not None:
                thread.join(min(deadline - monotonic(), threading.TIMEOUT_MAX))
        with self._lock:
            self._has_ended = True
            if self.workers.transform is not None:
                self._group.fence_workers()
            for number, task in enumerate(self._tasks):
                if task is not None:
                    self._tasks[number] = None
                    self._group.end_task(self.workers, task, monotonic(), handled=False)
                    log_unfinished(task)

    def called_from_run(self) -> bool:
        """Whether the calling thread is a worker, or the thread that called ``run``."""
        return threading.current_thread() in (self.caller, *self._threads)

    def _run_worker(self, number: int) -> None:
        group, workers, lock = self._group, self.workers, self._lock
        tasks, handled = self._tasks, False
        while True:
            if not lock.acquire(False):
                acquire_contended(lock)
            try:
                now = monotonic()
                if (task := tasks[number]) is not None:
                    group.end_task(workers, task, now, handled=handled)
                if workers.stopping:
                    tasks[number] = None
                    return
                task = tasks[number] = group.begin_task(workers, now)
                if task is None:
                    self._idle_count += 1
                elif self._idle_count:
                    self.wake()
            finally:
                lock.release()
            if task is not None:
                try:
                    handled = self._run_handler(task)
                except BaseException as error:  # noqa: BLE001 - raised by `run`
                    handled = False
                    self._fail(error)
                continue
            if workers.has_backlog and not workers.ready:
                self._wake_feeder()
            self._wakeups.get()

    def _fail(self, error: BaseException) -> None:
        with self._lock:
            if not self._has_ended:
                self.workers.fail(error)

    def _run_handler(self, task: Task) -> bool:
        """Run the handler on a task; return whether the task is finished."""
        if self._group.options.manual:
            HANDLING.set(task)
        if ATTEMPT.get() != task.failures + 1:
            ATTEMPT.set(task.failures + 1)
        argument: object = task.record if task.batch is None else task.batch.copy()
        if (decoder := self._client._decoder) is not None:
            try:
                argument = self._decode(task, decoder)
            except DecodeError as error:
                return self._on_undecodable(task, decoder, error)
            if argument is None:
                return False
        if (transform := self.workers.transform) is not None:
            HANDLING.set(None)  # only the transaction may commit the record
            outcome: bool | Exception = transform(task, argument)
            return (
                outcome if isinstance(outcome, bool) else self._on_failure(task, argument, outcome)
            )
        try:
            result = self._handle(argument)
        except Exception as error:  # noqa: BLE001 - user code may raise anything
            return self._on_failure(task, argument, error)
        if result is not None:
            self._group.hazards.on_result(result)
        return True

    def _decode(self, task: Task, decoder: Decoder) -> object:
        """Return the handler's argument; None if the run ends while a schema is unavailable.

        A batch is cut short before an undecodable record, so that the record fails alone.
        """
        client = self._client
        while isinstance(decoded := decoder.decode_prefix(task.records), int):
            if self.workers.stopping:
                return None
            client._run(decoder.fetch(client._session, decoded, task.record))
        if task.batch is not None:
            with self._lock:
                self.workers.split(task, len(decoded))
        return task.argument(decoded)

    def _on_undecodable(self, task: Task, decoder: Decoder, error: DecodeError) -> bool:
        failure = self._client._run(decoder.diagnose(self._client._session, error))
        with self._lock:
            self.workers.split(task, 1)
        return self._on_failure(task, task.argument(task.records), failure)

    def _on_failure(self, task: Task, argument: object, error: Exception) -> bool:
        """Report a failed attempt; return whether a dead letter has finished the task."""
        HANDLING.set(None)  # a commit in `on_error` must not cover the failed record
        with self._lock:
            if self._has_ended:
                return False
            verdict = self.workers.on_failure(task, error)
        log_verdict(verdict, error)
        if (on_error := self.workers.options.on_error) is not None:
            with logging_callback_errors():
                check_result("on_error", on_error(argument, error, verdict.attempt))
        if verdict.action is not Action.DEAD_LETTER:
            return False
        assert self._dead_letter is not None
        self._dead_letter(task, error)
        with self._lock:
            self.workers.on_dead_letter(task)
        return True


@contextlib.contextmanager
def run_in_background(
    work: Callable[[Callable[[], None]], None], stop: Callable[[], None]
) -> Iterator[None]:
    """Run the workers from a background thread."""
    starts, errors = SimpleQueue[bool](), list[BaseException]()

    def run() -> None:
        try:
            work(partial(starts.put, True))
        except BaseException as error:  # noqa: BLE001 - raised by the block
            errors.append(error)
        finally:
            starts.put(not errors)

    thread = threading.Thread(target=run, name="streambus-run", daemon=True)
    try:
        thread.start()
        if starts.get():
            yield
    finally:
        stop()
        if thread.ident is not None:
            thread.join()
    if errors:
        raise errors.pop()
