"""The async queue consumer: its options, its methods and their docstrings."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Unpack, overload

from streambus_client._aio._queue_handling import AsyncHandlingClient, RecordLoop
from streambus_client._aio._worker_loops import run_in_background
from streambus_client._arguments import (
    INT_64_MAX,
    validate_duration,
    validate_int,
    validate_timeout,
)
from streambus_client._group.options import RunOptions
from streambus_client._options import ClientOptions
from streambus_client._queue.core import QueueOptions
from streambus_client._queue.tasks import ACCEPT, GROUP_BACKOFF, postponed, rejected, released
from streambus_client._sigterm import stopping_on_sigterm
from streambus_client._types import K, KeyValueGeneric, V

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Sequence
    from contextlib import AbstractAsyncContextManager
    from random import Random

    from streambus_client._group.options import ConsumerHealth, OnError
    from streambus_client._group.retries import Retry
    from streambus_client._options import RefusedLogin
    from streambus_client._queue.core import QueueWorkerArguments
    from streambus_client._security import Security
    from streambus_client._types import Record, Topics


class AsyncQueueConsumer(AsyncHandlingClient, KeyValueGeneric[K, V]):
    """Takes jobs from a queue, whose members share the records of all partitions.

    Each record is locked for one member, which accepts, releases or rejects it. ``run`` does that
    for a handler. After ``poll`` or in a loop, call ``done``, ``release`` or ``reject`` for every
    record, from any thread. Delivery is at least once: a record returns if its member crashes or
    loses its lock. Attempts, backoff, order and dead letters are settings of the group.

    Use it in an ``async with`` block, or ``await close()`` it.

    Args:
        brokers: bootstrap servers: ``"host:port,host:port"``, or a sequence of such strings.
        topics: one or more topics. The records of a ``Topic`` are decoded to its types; an invalid
            record is logged and rejected. A valid record that the type cannot read is set aside.
        group: the queue's name. A missing queue is created, and starts at the earliest record.
        create: False forbids creating the queue, and adding a topic to it.
        handler_timeout_ms: how long the lock of a started record is renewed. The record is then
            released. A coroutine is cancelled; a thread continues, and may still accept it.
        request_timeout_ms: the longest silence during a request.
        connect_timeout_ms: the time limit for opening one connection.
        retry_backoff_ms: the initial delay after a failed request, doubled after each failure.
        retry_backoff_ms_max: the maximum delay after a failed request.
        metadata_age_ms_max: the maximum delay before new partitions are discovered.
        refused_login: what a read does if brokers refuse a login that has worked before. With
            "wait", it waits as in an outage. With "error", it raises the refusal instead of
            returning no records, and at the latest after ``request_timeout_ms``.
        client_id: the client's name in the brokers' logs.
        tracing: give each poll, handler call and ``commit`` an OpenTelemetry span. Needs
            ``streambus-client[tracing]``.
        random: the source of randomness for jitter and member ids; seed it for reproducible runs.
        security: for an encrypted cluster, such as ``Security.from_profile()``; None connects
            without TLS.

    Raises:
        InvalidArgumentError: an argument is invalid. The client connects on its first read.
    """

    def __init__(
        self,
        brokers: str | Sequence[str],
        topics: Topics[K, V],
        *,
        group: str,
        create: bool = True,
        handler_timeout_ms: float = 600_000,
        request_timeout_ms: float = 30_000,
        connect_timeout_ms: float = 10_000,
        retry_backoff_ms: float = 50,
        retry_backoff_ms_max: float = 1_000,
        metadata_age_ms_max: float = 5_000,
        refused_login: RefusedLogin = "wait",
        client_id: str = "streambus",
        tracing: bool = False,
        random: Random | None = None,
        security: Security | None = None,
    ) -> None:
        self._set_tracing(tracing)
        super().__init__(
            ClientOptions.make(
                brokers,
                client_id=client_id,
                connect_timeout_ms=connect_timeout_ms,
                request_timeout_ms=request_timeout_ms,
                retry_backoff_ms=retry_backoff_ms,
                retry_backoff_ms_max=retry_backoff_ms_max,
                metadata_age_ms_max=metadata_age_ms_max,
                random=random,
                security=security,
            ),
            QueueOptions.make(
                self._declare_types(topics),
                group,
                handler_timeout_ms,
                create=create,
                refused_login=refused_login,
            ),
        )

    # --- Workers ----------------------------------------------------------------------------------

    @overload
    async def run(
        self, handler: Callable[[Record[K, V]], Any], **options: Unpack[QueueWorkerArguments]
    ) -> None: ...

    @overload
    async def run(
        self,
        handler: Callable[[list[Record[K, V]]], Any],
        *,
        batch_size: int,
        batch_wait_ms: float = 0,
        **options: Unpack[QueueWorkerArguments],
    ) -> None: ...

    async def run(
        self,
        handler: Callable[[Any], Any],
        *,
        workers: int = 1,
        retry: Retry | None = None,
        on_error: OnError | None = None,
        stop_timeout: float | None = None,
        batch_size: int | None = None,
        batch_wait_ms: float = 0,
    ) -> None:
        """Handle records until ``stop``. Returning accepts a record, and raising releases it.

        ``GiveUp`` rejects the record, ``RetryAfter`` chooses its delay, and ``Postpone`` delays it
        without using an attempt. A handler may also acknowledge its records itself. Failed
        handlers, outages and limits do not end the run: they are logged, and ``health`` reports
        them.

        If the queue has ``results``, the return value of a job with a key is stored as JSON before
        the job is accepted. A value that is not JSON, or is too large, rejects the job.

        In the main thread, SIGTERM acts like ``stop``, unless the program handles that signal.

        Args:
            handler: called with each record. A plain function runs in a thread.
            workers: how many calls may be in progress. If all of them are threads that have
                exceeded the handler timeout, one more may start.
            retry: replaces the group's backoff for this handler's errors, and rejects a record that
                it does not retry. A lower ``attempts_max`` of the group wins, with a warning.
            on_error: called after each failed attempt with the handler's argument, the error and
                the attempt's number. Failures are logged with or without it.
            stop_timeout: the seconds that handlers get to finish when the run ends; None for no
                limit. Late handlers are cancelled, and their records are released.
            batch_size: call the handler with lists of up to this many records of one topic. A batch
                that fails without a further attempt is bisected to find the bad records.
            batch_wait_ms: how long a batch that is not full waits for more records.

        Raises:
            InvalidArgumentError: an argument is invalid, a run is in progress, or ``batch_size`` is
                set for a queue with results.
            ClientError: as for ``poll``, except ``QueueLimitError``.
        """
        options = RunOptions(
            handler, workers, "none", retry, None, on_error, stop_timeout, batch_size, batch_wait_ms
        )
        run = self._new_run(options)
        with stopping_on_sigterm(partial(self._stop_run, run)):
            await self._serve(run)

    @overload
    def running(
        self, handler: Callable[[Record[K, V]], Any], **options: Unpack[QueueWorkerArguments]
    ) -> AbstractAsyncContextManager[None]: ...

    @overload
    def running(
        self,
        handler: Callable[[list[Record[K, V]]], Any],
        *,
        batch_size: int,
        batch_wait_ms: float = 0,
        **options: Unpack[QueueWorkerArguments],
    ) -> AbstractAsyncContextManager[None]: ...

    def running(
        self,
        handler: Callable[[Any], Any],
        *,
        workers: int = 1,
        retry: Retry | None = None,
        on_error: OnError | None = None,
        stop_timeout: float | None = 20,
        batch_size: int | None = None,
        batch_wait_ms: float = 0,
    ) -> AbstractAsyncContextManager[None]:
        """Like ``run``, but in the background, for the duration of a block.

        Leaving the block stops the workers. The default ``stop_timeout`` fits Kubernetes' grace
        period of 30 seconds.

        Raises:
            InvalidArgumentError: an argument is invalid, or a run is in progress.
            ClientError: on exit, the error that ``run`` would have raised, unless the block raised.
        """
        options = RunOptions(
            handler, workers, "none", retry, None, on_error, stop_timeout, batch_size, batch_wait_ms
        )
        run = self._new_run(options)
        return run_in_background(partial(self._serve, run), partial(self._stop_run, run))

    def stop(self) -> None:
        """End ``run`` or all loops after the current records, or else the next one at once.

        ``poll`` is not affected. Safe from any thread or signal handler.
        """
        self._core.stopped = True
        if (run := self._core.run) is not None:
            run.stopping = True
        self._network.wake()

    def health(self) -> ConsumerHealth:
        """Report whether this consumer is reading, and if not, why. Safe from any thread."""
        with self._network.lock:
            return self._core.health(self._session.clock())

    # --- Single records ---------------------------------------------------------------------------

    async def poll(
        self, max_records: int | None = None, timeout: float = 1.0
    ) -> list[Record[K, V]]:
        """Lock and return available records, or wait for the first. Acknowledge each of them.

        Args:
            max_records: the most records to return. None starts with one record, and returns more
                while the program is fast, which spreads slow jobs evenly over the members.
            timeout: seconds to wait if no record is available; 0 does not wait.

        Returns:
            An empty list on timeout, also during an outage, which the log and ``health`` report.

        Raises:
            DecodeError: a valid record needs another type, and the broker is too old to delay it.
            InvalidArgumentError: the queue has results, which only ``run`` stores.
            QueueLimitError: the wait ended while a limit withheld records. Poll again.
            TopicNotFoundError: a topic has not existed since the consumer joined.
            GroupNotFoundError: the queue does not exist on a topic, and may not be created.
            WrongGroupKindError: the name belongs to a consumer group.
            NotAllowedError: the group, a topic or a schema may not be read. For a refused login,
                see ``refused_login``.
            UnsupportedByBrokerError: the cluster's release or level has no queues.
        """
        if max_records is not None:
            advice = "to set a wait in seconds, pass timeout="
            max_records = validate_int("max_records", max_records, 1, INT_64_MAX, advice)
        timeout = validate_duration("timeout", timeout, zero=True)
        self._start_network()
        if self._may_report and (reporter := self._reporter()) is not None:
            return await self._poll_reported(reporter, max_records, self._deadline(timeout))
        return await self._poll(max_records, self._deadline(timeout))

    def __aiter__(self) -> AsyncIterator[Record[K, V]]:
        """Iterate over records until ``stop``. Acknowledge each of them."""
        return RecordLoop(self)

    async def __anext__(self) -> Record[K, V]:
        return await self._next(self._core.stops)

    def done(self, record: Record[Any, Any]) -> None:
        """Accept a record. The acknowledgement is sent in the background; ``commit`` confirms it.

        Raises:
            LockLostError: the record is already acknowledged, or is not from this consumer.
        """
        self._acknowledge(record, ACCEPT)
        self._core.hazards.check_output()

    def release(
        self, record: Record[Any, Any], *, delay_ms: float | None = None, reason: str | None = None
    ) -> None:
        """Fail this attempt. The record is delivered again, unless the attempt was its last.

        Args:
            record: a record that this consumer holds.
            delay_ms: the wait before the next attempt; None for the group's backoff. If it would
                outlast the record, it is shortened as for ``postpone``.
            reason: the error text for a dead letter.

        Raises:
            LockLostError: as for ``done``.
        """
        if delay_ms is not None:
            delay_ms = validate_duration("delay_ms", delay_ms, zero=True)
        self._acknowledge(record, released(reason, GROUP_BACKOFF if delay_ms is None else delay_ms))

    def postpone(self, record: Record[Any, Any], *, delay_ms: float) -> None:
        """Have a record delivered again after ``delay_ms``, without using an attempt.

        If the delay would outlast the record, the attempt fails, and ``commit`` reports that. The
        record waits as long as its retention allows, or is given up if that is about to end. If the
        delay exceeds the topic's whole retention, a record from ``poll`` gets the group's backoff.

        Raises:
            LockLostError: as for ``done``.
        """
        self._acknowledge(record, postponed(validate_duration("delay_ms", delay_ms, zero=True)))

    def reject(self, record: Record[Any, Any], *, reason: str | None = None) -> None:
        """Fail a record without further attempts; ``reason`` is the error text of its dead letter.

        Raises:
            LockLostError: as for ``done``.
        """
        self._acknowledge(record, rejected(reason))

    def attempt(self, record: Record[Any, Any]) -> int:
        """The number of the attempt at a record that this consumer holds, from 1.

        Raises:
            LockLostError: the record is acknowledged, or its lock is known to have ended.
        """
        with self._network.lock:
            self._check_record(record)
            return self._core.ledger.delivery_of(record).attempt

    async def commit(self, timeout: float | None = None) -> None:
        """Wait until all acknowledgements so far are durable. This call accepts no record itself.

        A failure is reported once, so commit from one place at a time. In a handler, only the
        failures of its own records are reported.

        Args:
            timeout: seconds; the request timeout by default.

        Raises:
            AcknowledgeError: its ``failures`` name each record whose acknowledgement has failed
                since the last commit (the latest 100,000), or is late. The others are confirmed.
        """
        self._check_open()
        deadline = self._deadline(validate_timeout(timeout))
        if self._may_report and (reporter := self._reporter()) is not None:
            with reporter.committing():
                await self._commit(deadline)
        else:
            await self._commit(deadline)
