"""`Scheduler`: the threads and clock used for sync, flush and compaction.

The engine registers named workers with a `Scheduler`. Each worker is a function ``step() -> bool``
that does one unit of work and returns whether more work remains. In production each worker is a
thread; a simulated scheduler runs the steps inline and in an order of its own choosing.

The contract:

- The engine calls `Worker.wake`, `Scheduler.wait` and `Scheduler.pause` **without holding any
  of its locks**, so that an inline scheduler may run a step before the call returns. A wake
  from within a step (of any worker) must be deferred until that step returns.
- After `wake`, `step` runs at least once, and again for as long as it returns True. Two calls
  of one worker's step never overlap.
- A condition given to `wait` is read without a lock and must have no side effect; the thread that
  makes it true calls `notify` afterwards.
- A step handles the errors that it expects. Any other exception is logged and the step is retried,
  because a dead worker would stall all writers permanently.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
import weakref
from collections.abc import Callable
from typing import Protocol

from streambus_storage._env.system import WAIT_SECONDS_MAX
from streambus_storage._env.thread_locks import is_owned
from streambus_storage._interpreter import forget_waiters_in_children, reentrant_lock

logger = logging.getLogger("streambus_storage")

Step = Callable[[], bool]

RETRY_SECONDS = 0.5
"""The pause before a step is retried after an unexpected exception."""


class Worker(Protocol):
    """A background activity, created by `Scheduler.worker`."""

    def wake(self, delay_seconds: float = 0.0) -> None:
        """Schedule `step` to run after at least ``delay_seconds``. Cheap if already scheduled."""

    def stop(self) -> None:
        """Stop the worker and wait for a running step, unless called from that step."""


class Scheduler(Protocol):
    """Creates background workers, and provides waiting and a clock."""

    def worker(self, name: str, step: Step) -> Worker:
        """Register a background worker, which is idle until its first `Worker.wake`."""

    def now(self) -> float:
        """Return a monotonic time in seconds. Used for slices, throttling and statistics."""

    def pause(self, seconds: float) -> None:
        """Let others run for about ``seconds``: called between slices of background work."""

    def wait(self, condition: Callable[[], bool], timeout_seconds: float | None = None) -> bool:
        """Block until ``condition()`` holds; return whether it does (False: timeout).

        A simulated scheduler runs pending steps here until the condition holds.
        """

    def notify(self) -> None:
        """Tell waiters that a condition may have changed."""


class ThreadWorker:
    """`Worker` as one daemon thread, started by the first wake.

    If no thread can be started (the system's limit is reached, or the interpreter ends), the
    steps run in the thread that wakes it. The state is guarded by ``_lock``. The thread sleeps on
    ``_wakeup``, a plain lock. A condition variable is slower, and can lose a wake-up if a signal
    handler raises inside it. ``_lock`` is reentrant, so that a signal handler's write can wake the
    worker.
    """

    def __init__(self, name: str, step: Step) -> None:
        self._name = name
        self._step = step
        self._lock = reentrant_lock()
        self._running = reentrant_lock()  # held during a step
        self._wakeup = threading.Lock()  # released to make the thread read the state again
        self._due: float | None = None  # monotonic time of the earliest wake asked for
        self._stopped = False
        self._thread: threading.Thread | None = None
        self._inline = False  # True while steps run in the thread that called `wake`

    def wake(self, delay_seconds: float = 0.0) -> None:
        """See `Worker.wake`."""
        due = time.monotonic() + delay_seconds if delay_seconds else 0.0
        with self._lock:
            if self._stopped or (self._due is not None and self._due <= due):
                return
            if self._thread is not None:
                self._signal()
                # Set last: if a signal handler raised before `_signal`, later calls would see the
                # worker as scheduled and never wake the thread.
                if self._due is None or due < self._due:  # the handler may have woken it, too
                    self._due = due
                return
            self._due = due
            if self._inline or self._start():
                return
            self._inline = True
        try:
            self._run_inline()
        except BaseException:  # a signal handler raised
            self._inline = False
            raise

    def _signal(self) -> None:
        """Interrupt the thread's current or next sleep. Requires the lock."""
        try:  # noqa: SIM105 - every wake passes here, and `suppress` is slow
            self._wakeup.release()
        except RuntimeError:  # already released
            pass

    def _start(self) -> bool:
        """Start the thread; return False if the system refuses. Requires the lock."""
        thread = self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
        try:
            thread.start()
        except RuntimeError:
            self._thread = None
            return False
        except BaseException:  # a signal handler raised; if the thread started, it exits
            self._thread = self._due = None
            raise
        return True

    def _run_inline(self) -> None:
        while True:
            with self._lock:
                due, self._due = self._due, None
                if self._stopped or due is None or due > 0.0:  # delayed wakes cannot run inline
                    self._inline = False
                    return
            self._run_step()

    def stop(self) -> None:
        """See `Worker.stop`."""
        with self._lock:
            self._stopped = True
            self._signal()
            thread = self._thread
        if thread is not None and thread is not threading.current_thread():
            while thread.is_alive():
                thread.join(WAIT_SECONDS_MAX)

    def _run(self) -> None:
        thread = threading.current_thread()
        while True:
            with self._lock:
                if self._stopped or self._thread is not thread:
                    return
                due = self._due  # 0 for a wake without delay
                sleep_s = -1.0 if due is None else due and max(due - time.monotonic(), 0.0)
                if not sleep_s:
                    self._due = None
            if sleep_s:
                self._wakeup.acquire(True, sleep_s)
            else:
                self._run_step()

    def _run_step(self) -> None:
        """Run one step, and schedule another if the step reports more work."""
        try:
            with self._running:
                more = self._step()
        except Exception:
            logger.exception("%s raised an unexpected error; retrying", self._name)
            self.wake(RETRY_SECONDS)
        else:
            if more:
                self.wake()


class ThreadScheduler:
    """The default `Scheduler`, based on threads and the monotonic clock."""

    def __init__(self) -> None:
        forget_waiters_in_children()  # not in a worker's start, which a signal handler may cause
        self._waiting: list[threading.Lock] = []  # one lock per waiter, released by `notify`
        self._workers: list[weakref.ref[ThreadWorker]] = []

    def worker(self, name: str, step: Step) -> Worker:
        """See `Scheduler.worker`."""
        worker = ThreadWorker(name, step)
        self._workers.append(weakref.ref(worker, self._workers.remove))
        return worker

    def is_blocked_by_caller(self, not_awaited: Worker | None) -> bool:
        """Whether the calling thread is within a worker's `wake`, or within a step.

        Args:
            not_awaited: A worker whose steps no call waits for, so that they do not count.
        """
        for reference in tuple(self._workers):
            if (worker := reference()) is not None:
                is_in_step = worker is not not_awaited and is_owned(worker._running)
                if is_in_step or is_owned(worker._lock):
                    return True
        return False

    def now(self) -> float:
        """See `Scheduler.now`."""
        return time.monotonic()

    def pause(self, seconds: float) -> None:
        """See `Scheduler.pause`."""
        time.sleep(seconds)

    def wait(self, condition: Callable[[], bool], timeout_seconds: float | None = None) -> bool:
        """See `Scheduler.wait`. Uses no shared lock, as a signal handler may raise at any point."""
        deadline = None if timeout_seconds is None else time.monotonic() + timeout_seconds
        wakeup = threading.Lock()
        wakeup.acquire()
        self._waiting.append(wakeup)  # before the condition is read: no change is missed
        try:
            while not condition():
                left = WAIT_SECONDS_MAX if deadline is None else deadline - time.monotonic()
                if left <= 0:
                    return False
                wakeup.acquire(timeout=min(left, WAIT_SECONDS_MAX))
        finally:
            self._waiting.remove(wakeup)
        return True

    def notify(self) -> None:
        """See `Scheduler.notify`."""
        for wakeup in tuple(self._waiting):
            with contextlib.suppress(RuntimeError):  # already released
                wakeup.release()
