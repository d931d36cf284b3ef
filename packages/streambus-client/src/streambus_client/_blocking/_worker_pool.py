"""The worker threads behind ``Consumer.run``; ``_group.workers`` schedules their records."""

from __future__ import annotations

import threading
import time
from queue import SimpleQueue
from types import CoroutineType
from typing import TYPE_CHECKING, Any

from streambus_client._arguments import not_awaited_error
from streambus_client._group.core import HANDLING

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._group.core import GroupCore
    from streambus_client._group.workers import Task, Workers
    from streambus_client._types import Record

_LOCK_RETRY_S = 0.0002


class WorkerThreads:
    """The threads that run a handler on the records.

    Args:
        count: how many threads.
        workers: the scheduler that assigns fetched records to the threads.
        group: the member, to which workers report finished records.
        lock: guards ``workers`` and ``group``.
        handle: the application's record handler.
        dead_letter: stores a record whose retries are exhausted; None stops the run instead.
        wake_feeder: makes the thread that called ``run`` take more records.

    Attributes:
        caller: the thread that called ``run``.
        failure: the error that prevents further records from starting.
    """

    def __init__(
        self,
        count: int,
        workers: Workers,
        group: GroupCore,
        lock: threading.RLock,
        handle: Callable[[Record], Any],
        dead_letter: Callable[[Task, BaseException], Any] | None,
        wake_feeder: Callable[[], None],
    ) -> None:
        self.failure: BaseException | None = None
        self._workers = workers
        self._group = group
        self._lock = lock
        self._handle = handle
        self._dead_letter = dead_letter
        self._stopping = False
        self.caller = threading.current_thread()
        self._wake_feeder = wake_feeder
        self._idle_count = 0
        self._wakeups: SimpleQueue[None] = SimpleQueue()
        self._threads = [
            threading.Thread(
                target=self._run_worker, name=f"streambus-worker-{number}", daemon=True
            )
            for number in range(count)
        ]

    def start(self) -> None:
        """Start the threads; ``end`` must follow, even if this call is interrupted."""
        for thread in self._threads:
            thread.start()

    def wake(self) -> None:
        """Wake an idle worker if a record is ready; it wakes the next one. Call under the lock."""
        if self._idle_count and self._workers.ready:
            self._idle_count -= 1
            self._wakeups.put(None)

    def end(self) -> None:
        """Start no further records, and wait for those in progress."""
        self._stopping = True
        for _ in self._threads:
            self._wakeups.put(None)
        for thread in self._threads:
            if thread.ident is not None:
                thread.join()

    def called_from_run(self) -> bool:
        """Whether the calling thread is a worker, or the thread that called ``run``."""
        return threading.current_thread() in (self.caller, *self._threads)

    def _run_worker(self) -> None:
        group, workers, lock = self._group, self._workers, self._lock
        task, handled = None, False
        while True:
            # A thread that blocks on the lock gets it without the GIL. That starts a lock convoy,
            # with a thread switch for each record.
            while not lock.acquire(False):
                time.sleep(_LOCK_RETRY_S)
            try:
                now = time.monotonic()
                if task is not None:
                    group.end_task(workers, task, now, handled=handled)
                if self._stopping:
                    return
                task = group.begin_task(workers, now)
                if task is None:
                    self._idle_count += 1
                elif self._idle_count:
                    self.wake()
            finally:
                lock.release()
            if task is not None:
                handled = self._run_handler(task)
                continue
            if workers.has_backlog and not workers.ready:
                self._wake_feeder()
            self._wakeups.get()

    def _run_handler(self, task: Task) -> bool:
        """Run the handler on a record; return whether the record is finished."""
        HANDLING.set((task.claim, task.record.offset))
        try:
            result = self._handle(task.record)
        except BaseException as error:  # noqa: BLE001 - raised by `run`, or tried again
            with self._lock:
                if isinstance(error, Exception) and self._workers.on_failure(
                    task, time.monotonic()
                ):
                    return False
            return self._dead_letter_or_fail(task, error)
        if type(result) is CoroutineType:  # such as from a lambda around an async function
            result.close()
            self.failure = self.failure or not_awaited_error("handler")
            return False
        return True

    def _dead_letter_or_fail(self, task: Task, error: BaseException) -> bool:
        if self._dead_letter is not None and isinstance(error, Exception):
            try:
                self._dead_letter(task, error)
            except BaseException as write_error:  # noqa: BLE001 - raised by `run`
                error = write_error
            else:
                return True
        self.failure = self.failure or error
        return False
