"""The blocking consumer's behaviour as a member of a group.

Rebalance callbacks run in the application's thread, during its calls to the consumer. Without a
group, all calls pass through to the fetching client.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from streambus_client._admin.groups import committed_offsets
from streambus_client._arguments import check_function, check_result
from streambus_client._blocking._consumer_io import FetchingClient
from streambus_client._blocking._heartbeats import Heartbeats
from streambus_client._blocking._pending_fetch import Wakeup
from streambus_client._blocking._worker_pool import WorkerThreads, run_in_background
from streambus_client._callbacks import renotify_if_interrupted
from streambus_client._clock import monotonic
from streambus_client._consumer.bounded_read import BoundedRead, Until
from streambus_client._consumer.core import validate_topics
from streambus_client._group.dead_letter_topic import check_dead_letter_topic
from streambus_client._group.failure_log import log_failed_run
from streambus_client._group.health import member_health, standalone_health
from streambus_client._group.workers import Workers, already_running_error, check_start
from streambus_client._types import TopicPartition
from streambus_client.errors import ClientClosedError, InvalidArgumentError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from contextlib import AbstractContextManager

    from streambus_client._blocking._finalizers import Threads
    from streambus_client._group.options import (
        ConsumerHealth,
        GroupOptions,
        OnPartitions,
        RunOptions,
    )
    from streambus_client._group.workers import Task
    from streambus_client._options import ClientOptions, ConsumerOptions, Start
    from streambus_client._types import Record, RecordColumns

    OpenSink = Callable[[str], AbstractContextManager["DeadLetterSink"]]

T = TypeVar("T")

WORK_CHECK_S = 0.02
"""How often, in seconds, the consumer checks for work during ``run``, such as a due retry."""
ASSIGNMENT_CHECK_S = 0.1
"""How often a consumer that waits for records checks for assignment changes."""


class DeadLetterSink(Protocol):
    """The destination of records whose retries are exhausted."""

    def dead_letter(self, task: Task, error: BaseException) -> None:
        """Write the record to the dead letter topic and commit its offset, atomically."""


class MemberClient(FetchingClient):
    """A blocking consumer that can be a member of a group.

    Args:
        client_options: the client's options.
        options: the consumer's options.
        topics: the initial subscription, if any.
        group_options: the member's options; None for a consumer without a group.
    """

    def __init__(
        self,
        client_options: ClientOptions,
        options: ConsumerOptions,
        topics: str | Sequence[str] | None,
        group_options: GroupOptions | None,
    ) -> None:
        if group_options is not None:
            for name in ("on_assigned", "on_revoked"):
                if (callback := getattr(group_options, name)) is not None:
                    check_function(name, callback)
        self._group_options = group_options
        super().__init__(client_options, options, None)
        if topics is not None:
            self._subscribe(topics)

    def _init_process_state(self) -> None:
        super()._init_process_state()
        self._closing = False
        self._start_at = -math.inf
        self._worker_threads: WorkerThreads | None = None
        options = self._group_options
        self._member = None if options is None else Heartbeats(self._runner, self._core, options)

    def _threads(self) -> Threads | None:
        return self._member

    def _reset_after_fork(self) -> None:
        """After a fork: the child joins the group as another member."""
        member = self._member
        super()._reset_after_fork()
        if member is not None and self._member is not None:
            self._core.assign([])
            self._member.group.membership.topics = member.group.membership.topics

    def close(self) -> None:
        """Commit processed offsets, leave the group, and close the connections. Idempotent.

        During ``run`` the workers first finish the records in progress; then ``run`` returns.
        If called from another thread, ``close`` waits for ``run`` to return, up to its stop timeout
        plus the request timeout. If called from a record handler or a signal handler, ``close``
        returns immediately, and ``run`` closes the consumer.
        """
        self._closing = True
        running = self._worker_threads
        if running is not None:
            running.workers.stopping = True
            if running.called_from_run():
                return
            deadline = self._deadline() + (running.workers.options.stop_timeout or 0.0)
            while not self._closed and monotonic() < deadline:
                time.sleep(WORK_CHECK_S)
        member = self._member
        if member is not None and not self._closed:
            with contextlib.suppress(ClientClosedError):  # a concurrent close finished first
                member.part()
        super().close()
        if member is not None:
            member.join()

    # --- What to read -----------------------------------------------------------------------------

    def _subscribe(self, topics: str | Sequence[str]) -> None:
        member = self._member
        if member is None:
            self._core.subscribe(topics)
            return
        names = validate_topics(topics)
        with self._lock:
            member.group.membership.topics = names

    def _assign(self, partitions: Iterable[TopicPartition | tuple[str, int]]) -> None:
        if self._member is not None:
            raise InvalidArgumentError(
                "partitions", "are assigned by the group; open a consumer without group="
            )
        self._core.assign(partitions)

    def _seek(self, topic: str, partition: int, to: Start) -> None:
        member, where = self._member, TopicPartition(topic, partition)
        if member is not None:
            member.group.check_seek(where)
        super()._seek(topic, partition, to)
        if member is not None:
            with self._lock:
                member.group.on_seek(where)

    # --- Records ----------------------------------------------------------------------------------

    def _unread(self, records: list[Record]) -> None:
        with self._lock:
            positions = self._core.fetcher.unread(records)
            if self._member is not None:
                self._member.group.on_unread(positions, self._session.clock())

    def _redeliver(self, records: list[Record[Any, Any]]) -> None:
        with self._lock:
            positions = self._core.fetcher.rewind_to(records)
            if self._member is not None:
                self._member.group.on_unread(positions, self._session.clock())

    def _poll(self, records_max: int, timeout: float) -> list[Record]:
        member = self._member
        if member is None:
            return super()._poll(records_max, timeout)
        group = member.group
        take = partial(group.take, records_max)
        return self._run_guarded(partial(self._poll_group, member, take, timeout)) or []

    def _next_columns(self, timeout: float | None) -> RecordColumns | None:
        member = self._member
        if member is None:
            return super()._next_columns(timeout)
        take = member.group.take_columns
        return self._run_guarded(partial(self._poll_group, member, take, timeout, stoppable=True))

    def _batches_until(self, until: Until, timeout: float | None) -> Iterator[RecordColumns]:
        return iter(partial(self._next_bounded, BoundedRead(self._core, until, timeout)), None)

    def _next_bounded(self, read: BoundedRead) -> RecordColumns | None:
        """Return the next batch of a bounded read, or None at its end."""
        if not read.is_resolved:
            self._run(read.resolve(self._deadline()))
        read.restart_timeout()
        while True:
            try:  # not a context manager: a signal handler could raise in its `__exit__`
                self._core.fetcher.end_of = read.end_of
                columns = self._next_columns(read.wait_s())
            finally:
                self._core.fetcher.end_of = None
            if columns is not None:
                return columns
            if self._core.stopped:
                return None
            if read.needs_commits():
                read.committed = self._committed()
            if read.has_ended():
                return None

    def __iter__(self) -> Iterator[Record[Any, Any]]:
        """Iterate over records until ``stop``.

        In a group, a record counts as processed when the next record is requested. After ``break``
        or an exception, the last record remains unprocessed. It is redelivered to the partition's
        next owner, unless this consumer requests more records or calls ``done``.
        """
        return super().__iter__() if self._member is None else self._iter_records()

    def _on_loop_start(self) -> None:
        if self._member is not None:
            with self._lock:
                self._member.group.on_loop_start()

    def _iter_records(self) -> Iterator[Record]:
        self._on_loop_start()
        while True:
            member = self._require_member()
            group, lock, clock = member.group, self._lock, monotonic
            fetcher = self._core.fetcher
            record = self._run_guarded(
                partial(self._poll_group, member, group.take_one, None, stoppable=True)
            )
            if record is None:
                self._on_loop_end()
                return
            while True:  # a signal handler may raise when a loop repeats, so no record is held then
                if record is None:
                    fetcher.undo.clear()  # the previous record was delivered
                    self._in_call = True
                    now = clock()
                    with lock:
                        group.on_poll(now)
                        record = None if group.has_updates() else group.take_one(now)
                    self._in_call = False
                    group.is_delivering = False
                    if record is None:
                        break
                if self._decoder is None:
                    yield record
                else:
                    records = [record]
                    try:
                        self._decode_taken(records)
                    except BaseException:
                        if records:
                            self._redeliver(records)
                        raise
                    yield from records
                if self._closed or self._core.stopped or self._member is not member:
                    break  # a forked child is another member
                record = None

    def _poll_group(
        self,
        member: Heartbeats,
        take: Callable[[float], T | None],
        timeout: float | None,
        wakeup: Wakeup | None = None,
        *,
        stoppable: bool = False,
    ) -> T | None:
        """Wait for the next records and return the result of ``take``; None on timeout.

        Unless commits are manual or transactional, this call marks the previously delivered records
        as processed.
        """
        group, clock = member.group, monotonic
        now = clock()
        deadline = math.inf if timeout is None else now + timeout
        with self._lock:
            group.hazards.on_read(threading.current_thread())
            group.on_poll(now)
        if now >= self._start_at and group.membership.topics:
            member.start()  # also replaces a thread that has died
            self._start_at = now + ASSIGNMENT_CHECK_S
        polled = False  # send and receive once, even with a zero timeout
        while not (stoppable and self._core.stopped):
            self._check_open()
            self._apply_assignment(member)
            now = clock()
            with self._lock:
                group.membership.on_poll(now)  # a program that waits here is not stalled
                taken = take(now)
                group.sync_positions()
            if taken:
                if self._options.prefetch_bytes_max:
                    self._send_fetches()
                return taken
            left_s = min(max(deadline - now, 0.0), ASSIGNMENT_CHECK_S)
            if polled and not left_s:
                self._core.fetcher.raise_failure()
                return None
            polled = True
            if self._core.fetcher.readers and group.membership.may_read(now):
                self._fetch_once(now, left_s, wakeup)
                self._raise_unreachable()
            else:
                member.wait(left_s)
        return None

    def _apply_assignment(self, member: Heartbeats) -> None:
        """Apply assignments and revocations, and run the callbacks."""
        group = member.group
        if not group.has_updates():
            return
        with self._lock:
            group.raise_failure()
            group.apply_assignment()
        self._run_callback(group.options.on_revoked, group.revoked)
        self._run(group.release_revoked())
        self._run(group.validate_positions())
        self._run_callback(group.options.on_assigned, group.assigned)

    def _run_callback(self, call: OnPartitions | None, unreported: list[TopicPartition]) -> None:
        """Run a rebalance callback in a way that allows it to call the consumer's methods."""
        partitions = list(unreported)
        if call is not None and partitions:
            self._in_call = False
            with renotify_if_interrupted(unreported, partitions):
                del unreported[:]
                check_result("on_assigned or on_revoked", call(partitions))
            self._in_call = True
        del unreported[:]

    def _run_guarded(self, call: Callable[[], T]) -> T:
        member = self._member
        if member is None:
            return super()._run_guarded(call)
        running = self._worker_threads
        if running is not None and running.caller is not threading.current_thread():
            raise already_running_error()
        if self._in_call or member.group.is_delivering:
            self._in_call = True
            with self._lock:
                member.group.recover(monotonic())
        result = super()._run_guarded(call)
        member.group.is_delivering = False
        return result

    # --- The group --------------------------------------------------------------------------------

    def _require_member(self) -> Heartbeats:
        self._check_open()
        if self._member is None:
            raise InvalidArgumentError("group", "is missing: open the consumer with group=")
        return self._member

    def _commit(self, timeout: float | None) -> None:
        group = self._require_member().group
        with self._lock:
            group.check_commit(threading.current_thread())
        self._run(group.commit_all(self._deadline(timeout), in_call=self._in_call))

    def _done(self, record: Record) -> None:
        group = self._require_member().group
        with self._lock:
            group.done(record, monotonic())

    def _committed(self) -> dict[TopicPartition, int]:
        group = self._require_member().group
        return self._run(committed_offsets(self._session, group.options.group, self._deadline()))

    def _stop(self) -> None:
        if self._member is None:
            self._core.stopped = True
        else:
            self._member.group.stop()
        if (running := self._worker_threads) is not None:
            running.workers.stopping = True

    # --- Workers ----------------------------------------------------------------------------------

    def _new_workers(self, options: RunOptions) -> Workers:
        check_function("handler", options.handler)
        if options.on_error is not None:
            check_function("on_error", options.on_error)
        return Workers(options, self._require_member().group.status)

    def _run_workers(
        self, workers: Workers, open_sink: OpenSink, on_started: Callable[[], None] = lambda: None
    ) -> None:
        member, topic = self._require_member(), workers.options.dead_letters
        group = member.group
        check_start(group.membership.topics, topic, running=self._worker_threads is not None)
        try:
            with contextlib.ExitStack() as stack:
                with self._lock:
                    group.begin_run(workers, monotonic())
                dead_letter = None
                if topic is not None:
                    dead_letter = stack.enter_context(open_sink(topic)).dead_letter
                wakeup = stack.enter_context(contextlib.closing(Wakeup()))
                threads = WorkerThreads(self, workers, group, self._lock, dead_letter, wakeup.set)
                stack.callback(threads.end)
                self._worker_threads = threads
                if group.is_run_stopped or self._closing:
                    workers.stopping = True
                checked = False
                while not (checked or workers.stopping):
                    checked = self._run(check_dead_letter_topic(self._session, workers.options))
                    on_started()
                threads.start()
                self._feed(member, workers, threads, wakeup)
        except BaseException as error:
            workers.fail(error)
            raise
        finally:
            self._worker_threads = None
            with self._lock:
                group.end_run(workers.failure, monotonic())
            log_failed_run(group.options.group, workers.failure)
            if self._closing:
                self.close()
        if workers.failure is not None:
            raise workers.failure

    def _running(
        self, workers: Workers, open_sink: OpenSink
    ) -> contextlib.AbstractContextManager[None]:
        return run_in_background(partial(self._run_workers, workers, open_sink), workers.stop)

    def _feed(
        self, member: Heartbeats, workers: Workers, threads: WorkerThreads, wakeup: Wakeup
    ) -> None:
        """Give the workers records, until ``stop``, ``close`` or a failure."""
        feed = partial(
            self._poll_group, member, partial(member.group.dispatch, workers), WORK_CHECK_S, wakeup
        )
        while not workers.stopping:
            self._run_guarded(feed)
            with self._lock:
                threads.wake()

    def _health(self) -> ConsumerHealth:
        member = self._member
        if member is None:
            return standalone_health(self._core, self._unreachable)
        with self._lock:
            return member_health(member.group.membership, member.group.status, monotonic())
