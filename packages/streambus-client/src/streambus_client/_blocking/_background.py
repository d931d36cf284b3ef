"""The background threads that send a producer's batches.

Each leader that has batches gets a sender thread. A maintenance thread refreshes metadata and
expires overdue batches.

Each loop takes due work under the producer's lock, sends the request without the lock, and reports
the result. ``_producer.sender`` makes all decisions.

A sender thread delegates its small requests to the process's I/O loop (``_io_loop``), unless a
caller waits for them. It still does everything that may take long: connecting, large requests,
overdue responses, failures and callbacks.
"""

from __future__ import annotations

import contextlib
import logging
import math
import sys
import threading
import time
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING

from streambus_client._blocking import _finalizers
from streambus_client._blocking._futures import wait_for_all
from streambus_client._blocking._io_loop import ROUND_S_MAX, Steps, Task, in_io_loop
from streambus_client._blocking._locks import LockTimedOutError, call_locked, clean_up_locked
from streambus_client._blocking._produce_exchange import ProduceExchange
from streambus_client._blocking._signal import Signal, is_lock_owned, rearm, sleep_on, wake
from streambus_client._blocking._time_limit import current_deadline, limited_s, time_limit
from streambus_client._callbacks import run_callbacks
from streambus_client._forks import reset_if_forked
from streambus_client._logs import log_later
from streambus_client._options import EXIT_S
from streambus_client._producer.encoding import encode_pending
from streambus_client._producer.pipeline import as_client_error
from streambus_client._producer.sender import is_acknowledged
from streambus_client._producer.sends import timed_out
from streambus_client._producer.wakeups import MAINTENANCE, LoopId
from streambus_client._threads import BackgroundThread
from streambus_client._tracebacks import own_copy
from streambus_client.errors import ClientClosedError, ClientError
from streambus_client.runtime.clocks import monotonic

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._blocking._driver import Runner
    from streambus_client._network.operations import Operation
    from streambus_client._producer.core import ProducerCore
    from streambus_client._producer.outcome import Outcome
    from streambus_client._producer.sender import Callbacks, ProduceCall
    from streambus_client._producer.transactions import TransactionCore
    from streambus_client._types import TopicPartition

_NESTED_PAUSE_S = 0.005
"""How often a background thread looks for the result of a ``send`` in its callback."""
_SHORT_WAIT_S = 1.0
"""How long a waiting ``send`` counts as a caller that is about to send again."""
_OVERDUE_S = 1.0
"""How long after its delivery deadline a ``send`` ends without the background threads."""
_RESUME_S_MAX = 0.005
"""How long a sender thread lets the callers that it has woken run first: one GIL interval."""
_JOIN_S = 2.0
_ERROR_BACKOFF_S = 0.5
"""The delay before retrying a step that raised an unexpected exception."""
_DELEGATED_BYTES_MAX = 256 * 1024
"""The largest request that the I/O loop encodes and sends."""
_DELEGATED_TIMEOUT_S_MIN = 10 * ROUND_S_MAX
"""With a shorter delivery timeout, a batch could expire while it waits for the I/O loop."""
_LOCK_WAIT_S = 0.002
"""How long the I/O loop waits for a producer's lock, which a slow partitioner may hold."""
_is_done = attrgetter("done")
_log = logging.getLogger("streambus_client")


class BackgroundSender:
    """The background threads of one producer, which start with its first batch.

    Args:
        core: the producer's state machine, which decides what to send and performs no I/O.
        runner: the producer's runner; its lock guards ``core`` and this object's state.

    Attributes:
        batch_completed: notified when batches have completed, which also makes room in the buffer.
        awaited: the batch of each thread that waits in ``send``, by its waiter.
    """

    def __init__(self, core: ProducerCore, runner: Runner) -> None:
        self._core = core
        self._runner = runner
        self._lock = runner.lock
        self._wakeups = core.sender.wakeups
        self.batch_completed = Signal(runner.lock)
        self._stopping = False
        self._stop_requested = False
        self._threads: dict[LoopId, threading.Thread] = {}
        self._steps: dict[int, Callable[[], bool]] = {}  # by thread id
        self._nested: list[Outcome] = []  # the sends that callbacks wait for
        self.awaited: dict[threading.Lock, Outcome] = {}
        self._callers_resumed = Signal(runner.lock)

    # --- Called by the producer -------------------------------------------------------------------

    def for_transactions(self, transactions: TransactionCore) -> BackgroundSender:
        """The sender for the records of transactions, which replaces this one."""
        return _TransactionBackground(self._core, self._runner, transactions)

    def start(self) -> None:
        """Start the maintenance thread if it is not running; it starts the sender threads."""
        if MAINTENANCE in self._wakeups.alarms or self._is_running(MAINTENANCE):
            return  # a thread that is still starting has no alarm yet
        if current_deadline.get():
            clean_up_locked(self._lock, self._spawn_maintenance)
        else:
            with self._lock:
                self._spawn_maintenance()

    def start_or_wake(self) -> None:
        """Start the threads, or wake them all, so that due batches are sent."""
        self.start()
        self._wakeups.wake_all()

    def schedule_send(self, where: TopicPartition) -> None:
        """Wake the thread that sends a partition's batch. Call under the lock."""
        self._core.sender.schedule(where)

    def wait_for_send(self, outcome: Outcome, index: int) -> None:
        """Wait for a send's batch. In a callback, continue the work of the callback's thread.

        Raises:
            ClientError: the last failure, at the call's time limit; the record is withdrawn.
        """
        self.start()
        step = self._steps.get(threading.get_ident())
        if step is not None and not is_lock_owned(self._lock):
            self._nested.append(outcome)
            try:
                while not outcome.is_done_or_split() and limited_s() and step():
                    pass
            finally:
                self._nested.remove(outcome)
        elif is_lock_owned(self._lock) or in_io_loop():
            outcome.signal.wait_for(outcome.is_done_or_split, limited_s())  # refuses to deadlock
        else:
            self._wait_unlocked(outcome)  # woken threads must not all contend for the lock
        if not outcome.done:
            self._wait_long(outcome, index)

    def _wait_long(self, outcome: Outcome, index: int) -> None:
        """Wait until a send's batch completes or its time is up; the latter needs no thread."""
        batch = outcome.batch
        if batch is None:  # its result is set
            return
        end_at = monotonic() + limited_s(batch.deadline + _OVERDUE_S - monotonic())
        if sys.is_finalizing():
            self._work_until(outcome.is_done_or_split, end_at)
        outcome.signal.wait_unlocked(outcome.is_done_or_split, end_at)
        try:
            if outcome.done:
                return
            if outcome.is_done_or_split():
                follow = partial(outcome.follow, index, Signal(self._lock))
                self.wait_for_send(*call_locked(self._lock, follow, end_at - monotonic()))
                return
            error = call_locked(self._lock, partial(self._core.sender.give_up, outcome, index), 0.0)
        except LockTimedOutError:
            raise timed_out(batch.last_error, maybe_written=True) from None
        if error is not None:
            raise own_copy(error)

    def _work_until(self, holds: Callable[[], bool], end_at: float) -> None:
        """Do the work of the background threads, which no longer run while Python shuts down."""
        waiter = threading.Lock()
        with time_limit(end_at - monotonic()):
            while not holds() and limited_s() and self._maintenance_step(waiter):
                with self._lock:
                    nodes = self._core.sender.ready_nodes(monotonic())
                for node in nodes:
                    self._send_from_caller(node)

    def _send_from_caller(self, node: int) -> None:
        """Send a leader's due batches from the calling thread, within its time limit."""
        exchange = ProduceExchange(self._core, self._runner, node)
        try:
            while limited_s():
                with self._lock:
                    exchange.take(monotonic())
                if not exchange.pipeline.calls:
                    return
                self._advance(exchange)
                if exchange.pipeline.has_results:
                    self._report(exchange)
        finally:
            exchange.close()

    def _wait_unlocked(self, outcome: Outcome) -> None:
        outcome.signal.register(waiter := threading.Lock())
        try:
            self.awaited[waiter] = outcome
            if not outcome.is_done_or_split():
                sleep_on(waiter, limited_s(_SHORT_WAIT_S))
            del self.awaited[waiter]
        except BaseException:  # also if a signal handler has interrupted the previous line
            self.awaited.pop(waiter, None)
            raise
        if self._have_callers_resumed():
            self._callers_resumed.notify()

    def _have_callers_resumed(self) -> bool:
        return not any(map(_is_done, self.awaited.copy().values()))

    def withdraw(self, outcome: Outcome, index: int) -> None:
        """Withdraw a send whose caller has stopped waiting."""
        clean_up_locked(self._lock, partial(self._core.sender.withdraw, outcome, index))

    def flush(self, timeout_s: float | None) -> bool:
        """Send all submitted records and wait for their outcomes; False on timeout."""
        with self._lock:
            self._core.accumulator.close_all()
            outcomes = [each.outcome for each in self._core.accumulator.pending() if each.submitted]
        if outcomes:
            self.start_or_wake()
        if sys.is_finalizing():
            wait_s = EXIT_S if timeout_s is None else timeout_s
            self._work_until(lambda: all(map(_is_done, outcomes)), monotonic() + wait_s)
            timeout_s = 0.0
        return wait_for_all(outcomes, self.batch_completed, timeout_s)

    def stop(self) -> None:
        """Stop all threads. The pool is already closed, so no thread is waiting for a broker.

        Returns when the threads have ended. A connecting thread cannot be interrupted. It ends by
        itself when the attempt times out.
        """
        self._stopping = True
        self._wakeups.wake_all()
        for thread in () if sys.is_finalizing() else list(self._threads.values()):
            if thread.ident is not None and thread is not threading.current_thread():
                thread.join(_JOIN_S)

    def in_background_thread(self) -> bool:
        """Whether the caller runs in a background thread, as a callback does."""
        return threading.get_ident() in self._steps or in_io_loop()

    def is_blocked_by_caller(self) -> bool:
        """Whether a wait would stop the sender, as in a callback or in some signal handlers."""
        return is_lock_owned(self._lock) or self.in_background_thread()

    def request_stop(self) -> None:
        """Stop once all submitted records have completed. Takes no lock."""
        self._stop_requested = True
        self._wakeups.wake_all()

    def finish(self, deadline: float) -> None:
        """At program exit: send submitted records until the deadline, then report losses."""
        interrupted = ""
        try:
            self.flush(max(deadline - monotonic(), 0.0))
        except (KeyboardInterrupt, ClientError) as error:
            interrupted = f" ({str(error) or type(error).__name__})"
        with self._lock:
            unacknowledged = sum(batch.submitted for batch in self._core.accumulator.pending())
            refused, reason = self._core.pop_unobserved()
        if unacknowledged:
            _log.error(
                "the program ends before %d submitted record(s) were acknowledged%s; they may be "
                "lost: call flush() or close() before exiting",
                unacknowledged,
                interrupted,
            )
        if refused:
            _log.error(
                "the program ends, and %d submitted record(s) were not written: %s", refused, reason
            )

    # --- The loops --------------------------------------------------------------------------------

    def _is_running(self, loop: LoopId) -> bool:
        thread = self._threads.get(loop)
        return thread is not None and thread.is_alive()

    def _spawn_maintenance(self) -> None:
        _finalizers.register_at_exit(self)
        self._spawn(MAINTENANCE, "streambus-producer")

    def _spawn(self, loop: LoopId, name: str) -> None:
        """Start the thread of a background loop if it is not running. Call under the lock."""
        if sys.is_finalizing():  # the start would wait forever; see `_work_until`
            return
        if not (self._stopping or self._is_running(loop)):
            thread = BackgroundThread(partial(self._run, loop), name)
            self._threads[loop] = thread
            thread.start()

    def _run(self, loop: LoopId) -> None:
        """Run a background loop by repeating its step.

        A step sleeps by blocking on a lock (the waiter), which another thread releases to wake it.
        """
        waiter = threading.Lock()
        task: Task | None = None
        step: Callable[[threading.Lock], bool] = self._maintenance_step

        def notify() -> None:
            wake(waiter)
            if task is not None:
                task.wake()

        with self._lock:
            if self._threads[loop] is not threading.current_thread():
                return  # another thread replaced this thread after an interrupted start
            self._wakeups.attach(loop, notify)
        try:
            if loop is not MAINTENANCE:
                task = Task()
                step = partial(
                    self._send_step, ProduceExchange(self._core, self._runner, loop), task
                )
            self._steps[threading.get_ident()] = partial(step, waiter)
            self._run_loop(step, waiter)
        finally:
            self._steps.pop(threading.get_ident(), None)
            with self._lock:
                self._wakeups.detach(loop)
            self._wakeups.wake_all()
            if task is not None:
                task.close()

    def _run_loop(self, step: Callable[[threading.Lock], bool], waiter: threading.Lock) -> None:
        """Repeat a step until it returns False; if a step fails, fail all pending futures."""
        while True:
            reset_if_forked()  # unlike a thread, a greenlet survives a fork
            try:
                if not step(waiter):
                    return
            except Exception as error:  # noqa: BLE001 - an internal error must not be silent
                log_later(logging.ERROR, "the producer's background sender failed", error=error)
                failed = ClientError(f"the background sender failed: {error!r}")
                with self._lock:
                    callbacks = self._core.abandon(failed)
                self._notify_completed(callbacks)
                if self._stopping:
                    return
                time.sleep(_ERROR_BACKOFF_S)

    def _wait_idle(self, waiter: threading.Lock, pause_s: float | None) -> bool:
        """Wait for work on a registered waiter; False if no more work will come."""
        if self._stopping:
            return False
        if self._stop_requested and self._core.accumulator.empty:
            self._stopping = True
            return False
        if self._nested:
            pause_s = _NESTED_PAUSE_S
        sleep_on(waiter, -1 if pause_s is None else min(pause_s, threading.TIMEOUT_MAX))
        return True

    def _maintenance_step(self, waiter: threading.Lock) -> bool:
        """Expire overdue batches, find leaders, and start a thread for each leader."""
        sender, clock = self._core.sender, self._core.session.clock
        with self._lock:
            now = clock()
            callbacks = sender.expire(now)
            topics = self._core.pop_topics_to_look_up(now)
            needs_sequencer = sender.needs_sequencer(now)
            for node in sender.ready_nodes(now):
                self._wakeups.wake_by(node, now)
                self._spawn(node, f"streambus-producer-{node}")
            rearm(waiter)
            pause_s = sender.pause_s(now)
        self._notify_completed(callbacks or [])
        if self._stopping or not (callbacks is not None or topics or needs_sequencer):
            return self._wait_idle(waiter, pause_s)
        if needs_sequencer:
            self._look_up(self._core.init_producer_id())
        if topics:
            self._look_up(self._core.find_leaders(topics))
        return True

    def _look_up(self, operation: Operation[Callbacks]) -> None:
        with contextlib.suppress(ClientClosedError):  # the client fails the batches
            callbacks = self._runner.run(operation)
            self._wakeups.wake_all()
            self._notify_completed(callbacks)

    def _send_step(self, exchange: ProduceExchange, task: Task, waiter: threading.Lock) -> bool:
        """Advance the requests to one leader, or wait until a batch is ready."""
        pipeline = exchange.pipeline
        with self._lock:
            now = self._core.session.clock()
            if not self._stopping:
                exchange.take(now)
            if not pipeline.calls:
                rearm(waiter)
                pause_s = self._core.sender.pause_s(now, pipeline.channel)
        if not pipeline.calls:
            return self._wait_idle(waiter, pause_s)
        self._advance(exchange)
        if not pipeline.has_results:
            return True
        may_delegate = self._may_delegate(pipeline.calls[0])
        self._report(exchange)
        if self.awaited:  # woken callers may send again at once, and then share the next request
            self._callers_resumed.wait_for(self._have_callers_resumed, _RESUME_S_MAX)
        if may_delegate:
            while callbacks := task.run(self._delegated_steps(exchange)):
                run_callbacks(callbacks)
        return True

    def _advance(self, exchange: ProduceExchange) -> None:
        """Send the request that was taken, or else wait for a response."""
        call, exchange.unsent = exchange.unsent, None
        calls = exchange.pipeline.calls
        if call is None:
            if not calls[0].has_ended:
                if calls[-1].is_urgent and not exchange.is_writing:
                    self._encode_ahead(calls[-1])
                exchange.wait()
            return
        try:
            if self._encode(call):
                exchange.send(call)
            else:
                call.end(None)
        except Exception as error:
            call.end(as_client_error(error))
            raise
        if len(calls) > 1:
            exchange.receive(0.0)
        elif not (call.is_urgent or call.has_ended):  # there is no backlog to send first
            exchange.wait()

    def _may_delegate(self, call: ProduceCall) -> bool:
        return (
            not (call.is_urgent or self._nested or self.batch_completed.has_waiters)
            and call.size_bytes <= _DELEGATED_BYTES_MAX
            and self._core.options.delivery_timeout_s >= _DELEGATED_TIMEOUT_S_MIN
        )

    def _delegated_steps(self, exchange: ProduceExchange) -> Steps[Callbacks | None]:
        """Advance requests in the I/O loop, until there is work for the sender thread."""
        pipeline, lock = exchange.pipeline, self._lock
        is_late = yield None
        while not (is_late or self._stopping or self._stop_requested or exchange.is_writing):
            if not (all(map(is_acknowledged, pipeline.calls)) and lock.acquire(True, _LOCK_WAIT_S)):
                break
            try:
                now = monotonic()
                if pipeline.has_results:
                    callbacks = pipeline.report(now)
                    self.batch_completed.notify()
                    if callbacks:
                        return callbacks
                exchange.take(now)
                sender = self._core.sender
                pause_s = None if pipeline.calls else sender.pause_s(now, pipeline.channel)
            finally:
                lock.release()
            if pipeline.calls:
                is_late = yield from self._delegated_advance(exchange)
            else:
                is_late = yield None, math.inf if pause_s is None else now + pause_s
        return None

    def _delegated_advance(self, exchange: ProduceExchange) -> Steps[bool]:
        """As `_advance`, without blocking; return whether the sender thread must continue."""
        pipeline = exchange.pipeline
        if (call := exchange.unsent) is not None:
            if not self._may_delegate(call):
                return True
            try:
                for batch in call.batches:
                    encode_pending(batch, self._core.options.codec)
            except ClientError:
                return True  # the sender thread encodes the batch again, and fails it
            if (yield None) or not exchange.borrow_idle():
                return True
            exchange.unsent = None
            exchange.send(call)
        now = monotonic()
        if exchange.connection is None:  # no response will end the round
            return (yield None, now)
        if exchange.is_writing or now >= pipeline.check_at:
            return True
        if (yield exchange.connection.socket, min(pipeline.check_at, now + pipeline.poll_s)):
            return True
        exchange.receive(0.0)
        return (yield None)

    def _report(self, exchange: ProduceExchange) -> None:
        """Pass the results of requests to the sender's state machine."""
        with self._lock:
            callbacks = exchange.pipeline.report(self._core.session.clock())
        self._notify_completed(callbacks)

    def _encode_ahead(self, call: ProduceCall) -> None:
        """Encode the next batch while the broker handles this request."""
        with self._lock:
            batch = self._core.sender.encode_ahead(call)
        if batch is not None:
            with contextlib.suppress(ClientError):  # reported when that batch is sent
                encode_pending(batch, self._core.options.codec)

    def _encode(self, call: ProduceCall) -> bool:
        """Encode the call's batches, failing unencodable ones; return whether any is left."""
        codec = self._core.options.codec
        for batch in call.batches.copy():
            try:
                encode_pending(batch, codec)
            except ClientError as error:
                with self._lock:
                    callbacks = self._core.sender.fail_unencodable(call, batch, error)
                self._notify_completed(callbacks)
        return bool(call.batches)

    def _notify_completed(self, callbacks: Callbacks) -> None:
        """Wake all waiters, then run the callbacks without the lock."""
        self.batch_completed.notify()
        if callbacks:
            run_callbacks(callbacks)


class _TransactionBackground(BackgroundSender):
    """The threads that send the records of transactions.

    A short transaction wakes no thread: the committing thread sends its batches. The threads wake
    by themselves to send batches that were held for too long.
    """

    def __init__(self, core: ProducerCore, runner: Runner, transactions: TransactionCore) -> None:
        super().__init__(core, runner)
        self._transactions = transactions

    def flush(self, timeout_s: float | None) -> bool:
        """Flush, sending from the calling thread if all due batches go to one leader.

        If an exception interrupts the request, the sender may never learn its outcome. This is safe
        because the exception aborts the transaction, which fails all pending batches.
        """
        with self._lock:
            self._core.accumulator.close_all()
            nodes = self._core.sender.ready_nodes(monotonic())
        if len(nodes) == 1:
            self._send_from_caller(nodes.pop())
        return super().flush(timeout_s)

    def finish(self, deadline: float) -> None:
        """Abort an open transaction: it would hold up readers until its timeout."""
        if self._transactions.is_open and monotonic() < deadline:
            with contextlib.suppress(ClientClosedError):
                self._runner.run(self._transactions.abort())
