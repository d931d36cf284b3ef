"""The worker threads behind ``Consumer.run``; ``_group.workers`` schedules their records."""

from __future__ import annotations

import inspect
import threading
import time
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

from streambus_client._arguments import not_awaited
from streambus_client._group.core import HANDLING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from streambus_client._consumer.membership import Claim
    from streambus_client._group.core import GroupCore
    from streambus_client._group.workers import Task, Workers
    from streambus_client._types import Record

_POLL_INTERVAL_S = 0.02


class WorkerThreads:
    """The threads that run a handler on the records.

    Args:
        count: how many threads.
        workers: the records that were taken.
        group: the member, to which workers report finished records.
        lock: guards ``workers`` and ``group``.
        handle: the program's function.
        dead_letter: stores a record whose retries are exhausted; None stops the run instead.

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
    ) -> None:
        self.failure: BaseException | None = None
        self._workers = workers
        self._group = group
        self._lock = lock
        self._handle = handle
        self._dead_letter = dead_letter
        self._ending = False
        self.caller = threading.current_thread()
        self._ready: SimpleQueue[Task | None] = SimpleQueue()
        self._threads = [
            threading.Thread(target=self._work, name=f"streambus-worker-{number}", daemon=True)
            for number in range(count)
        ]

    def start(self) -> None:
        """Start the threads; ``end`` must follow, even if this call is interrupted."""
        for thread in self._threads:
            thread.start()

    def add(self, records: Iterable[tuple[Record, Claim]]) -> None:
        """Give the workers new records and due retries."""
        with self._lock:
            ready = [*self._workers.add(records), *self._workers.due(time.monotonic())]
        for task in ready:
            self._ready.put(task)

    def end(self) -> None:
        """Start no further records, and wait for those in progress."""
        self._ending = True
        for _ in self._threads:
            self._ready.put(None)
        for thread in self._threads:
            if thread.ident is not None:
                thread.join()

    def runs_here(self) -> bool:
        """Whether the calling thread is a worker, or the thread that called ``run``."""
        return threading.current_thread() in (self.caller, *self._threads)

    def _work(self) -> None:
        while (task := self._ready.get()) is not None:
            following = self._do(task)
            if following is not None:
                self._ready.put(following)

    def _do(self, task: Task) -> Task | None:
        """Handle a record; return the next record with the same ordering key."""
        group, lock, claim = self._group, self._lock, task.claim
        while not group.membership.may_read(time.monotonic()) and not self._ending:
            time.sleep(_POLL_INTERVAL_S)  # disconnected: the partition may have been reassigned
        with lock:
            if self._ending:
                return None
            if not group.may_begin(claim):
                return self._workers.finished(task)
            claim.worker_begins(task.record.offset, time.monotonic())
        done = False
        try:
            done = self._try(task)
        finally:
            with lock:  # one step: a partition with no busy worker may be released at once
                if done:
                    group.handled(claim, task.record.offset)
                claim.worker_ends(task.record.offset, time.monotonic())
        if not done:
            return None
        with lock:
            return self._workers.finished(task)

    def _try(self, task: Task) -> bool:
        """Run the handler on a record; return whether the record is finished."""
        HANDLING.set((task.claim, task.record.offset))
        try:
            result = self._handle(task.record)
        except BaseException as error:  # noqa: BLE001 - raised by `run`, or tried again
            with self._lock:
                if isinstance(error, Exception) and self._workers.failed(task, time.monotonic()):
                    return False
            return self._give_up(task, error)
        if inspect.iscoroutine(result):  # such as a lambda around an async function
            result.close()
            self.failure = self.failure or not_awaited("handler")
            return False
        return True

    def _give_up(self, task: Task, error: BaseException) -> bool:
        if self._dead_letter is not None and isinstance(error, Exception):
            try:
                self._dead_letter(task, error)
            except Exception as pending_dead_letters:  # noqa: BLE001 - raised by `run`
                error = pending_dead_letters
            else:
                return True
        self.failure = self.failure or error
        return False
