"""The parts of a producer that are specific to threads: a lone ``send``, and forks."""

from __future__ import annotations

import _thread
import contextlib
from functools import partial
from typing import TYPE_CHECKING, Any

from streambus_client._arguments import validate_partition, validate_timestamp
from streambus_client._blocking._fast_send import FastPath, FastPaths
from streambus_client._blocking._locks import call_locked, clean_up_locked, wait_until_free
from streambus_client._blocking._producer_io import SendingClient
from streambus_client._blocking._signal import Signal, is_lock_owned
from streambus_client._blocking._time_limit import current_deadline, limited_s, time_limit
from streambus_client._interpreter import reentrant_lock
from streambus_client._network.metadata import STALE_METADATA_CODES
from streambus_client._network.operations import NO_RESPONSE, WriteOutcome
from streambus_client._producer.core import validate_record
from streambus_client._producer.idempotence import SEQUENCE_CODES
from streambus_client._producer.partitioners import CustomPartitioner
from streambus_client._producer.sends import FirstAttempt, send_result, timed_out
from streambus_client._tracebacks import own_copy, without_frames
from streambus_client._tracing import frame_context
from streambus_client.errors import ClientError
from streambus_client.runtime.clocks import monotonic
from streambus_protocol import NO_PRODUCER

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable

    from streambus_client._blocking._finalizers import Threads
    from streambus_client._producer.sends import SendRecord
    from streambus_client._types import HeadersLike, RecordMetadata, TopicPartition

_SEND_BUFFER_BYTES_MIN = 16 * 1024
_UNNUMBERED_CALLERS_MAX = 4
"""Without idempotence, requests for one partition can overlap, and so many threads make their own.

With ``acks=1`` they have no sync to share, and a shared request halves their rate.
"""


class ProducerShell(SendingClient):
    """Completes the generated producer: a lone ``send`` makes its own first attempt."""

    _time_limit = staticmethod(time_limit)

    def _init_process_state(self) -> None:
        super()._init_process_state()
        self._fast_paths = FastPaths(self._runner, self._core)
        self._single_partition = self._fast_paths.single_partition
        self._sender, self._queues = self._core.sender, self._core.accumulator.queues
        self._awaited, self._is_numbered = self._background.awaited, self._options.idempotent
        self._callers_max = 1 if self._is_numbered else _UNNUMBERED_CALLERS_MAX
        # Numbered attempts are stored by partition, and each of the others is its own key.
        self._attempts: dict[Any, FirstAttempt] = (
            self._sender.first_attempts if self._is_numbered else {}
        )
        if isinstance(partitioner := self._core.partitioner, CustomPartitioner):
            timeout_s = self._options.delivery_timeout_s
            partitioner.choose = partial(_in_turn, reentrant_lock(), timeout_s, partitioner.choose)

    def _threads(self) -> Threads:
        return self._background

    def _reset_after_fork(self) -> None:
        """After a fork: the parent alone sends the records submitted before it."""
        core = self._core
        super()._reset_after_fork()
        core.discard_after_fork()

    def _check_open(self) -> None:
        self._check_accepting()

    def _has_calls(self) -> bool:
        return bool(self._attempts) or super()._has_calls()

    def _close(self, timeout: float | None) -> None:
        mid_transaction = self._transaction_client is not None and is_lock_owned(
            self._transaction_client._lock
        )
        if mid_transaction or self._background.is_blocked_by_caller():
            # Close in another thread: the interrupted call or running callback must return first.
            _thread.start_new_thread(self._close_in_thread, (timeout,))
            return
        super()._close(timeout)

    def _close_in_thread(self, timeout: float | None) -> None:
        with contextlib.suppress(ClientError):  # futures and the log report failures
            self._close(timeout)

    def _send(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None,
        headers: HeadersLike | None,
        timestamp_ms: int | None,
    ) -> RecordMetadata:
        """Write a record from this thread if it need not queue; the sender makes all retries."""
        time_ms = self._now_ms() if timestamp_ms is None else validate_timestamp(timestamp_ms)
        value, key, size_bytes, flat_headers = validate_record(topic, value, key, headers)
        record = key, value, flat_headers, time_ms, size_bytes
        now = monotonic()
        path = self._single_partition.get(topic) if partition is None else None
        # An idle producer needs no routing decision for a topic with one partition.
        is_busy = self._queues or self._awaited or self._attempts or self._closing
        if not path or now >= path.expire_at or is_busy or current_deadline.get():
            where, path = self._route(topic, partition, record)
            if path is None:
                return self._append_and_wait(where, record, partition is not None)
        attempt = FirstAttempt(where := path.where, record, partition, now, path.topic_id)
        try:
            try:
                if not self._is_numbered:
                    self._attempts[attempt] = attempt
                    sent = path.write(record, NO_PRODUCER)
                    del self._attempts[attempt]
                    return sent
                with self._lock:
                    stamp = self._sender.begin_attempt(where, attempt)
                if stamp is not None:
                    sent = path.write(record, stamp)
                    del self._attempts[where]
                    if self._queues:
                        with self._lock:
                            self._sender.end_attempt(attempt)
                    return sent
            except ClientError as error:
                self._attempts.pop(attempt, None)
                return self._retry(path, attempt, error)
        except BaseException:
            self._attempts.pop(attempt, None)
            clean_up_locked(self._lock, partial(self._sender.abandon_attempt, attempt))
            self._wake_after_interruption()
            raise
        return self._append_and_wait(where, record, partition is not None)

    def _route(
        self, topic: str, partition: int | None, record: SendRecord
    ) -> tuple[TopicPartition, FastPath | None]:
        """Choose a record's partition, and its fast path unless the record must join a batch."""
        if partition is not None:
            partition = validate_partition(partition)
        if self._closing:
            self._check_open()
        count = self._core.cached_partition_count(topic, partition)
        if not count:
            with self._begun_calls:
                count = self._fresh_partition_count(topic, partition)
        if current_deadline.get():
            wait_until_free(self._lock)
        if self._has_own_partitioner:
            where = self._core.choose_partition(topic, record[0], partition, count)
        else:
            with self._lock:
                where = self._core.choose_partition(topic, record[0], partition, count)
        if where in self._queues or (current_deadline.get() and self._may_block(record)):
            return where, None
        others = len(self._awaited) + len(self._attempts) + len(self._fast_paths.preparing)
        is_crowded = others >= self._callers_max and self._options.acks
        if is_crowded and not self._background.is_blocked_by_caller():
            return where, None
        if (path := self._fast_paths.prepared.get(where)) is None:
            with self._begun_calls:
                path = self._fast_paths.find(where)
        return where, None if self._closing else path

    def _may_block(self, record: SendRecord) -> bool:
        """Whether the socket's buffer may be too full for a record."""
        return not self._options.acks or record[4] > _SEND_BUFFER_BYTES_MIN

    def _retry(self, path: FastPath, attempt: FirstAttempt, error: ClientError) -> RecordMetadata:
        """Hand a failed attempt to the sender and wait, or raise an error that is final."""
        cluster = self._session.cluster
        without_frames(error)
        if current_deadline.get():
            try:
                wait_until_free(self._lock)
            except ClientError:
                raise timed_out(error, maybe_written=True) from None
        with self._lock:
            if isinstance(error, NO_RESPONSE):
                cluster.note_response(path.address, came=False)
            if error.code in STALE_METADATA_CODES:
                cluster.invalidate(path.where.topic)
            if error.code in STALE_METADATA_CODES or error.code in SEQUENCE_CODES:
                error = error._with_outcome(maybe_written=False)  # the sender resolves these
            elif attempt.batch is None:
                if error.retriable:
                    cluster.mark_stale(path.where.topic)
                if not (error.retriable and self._options.retries_max != 0 and limited_s()):
                    raise own_copy(error) from error.__cause__
            with WriteOutcome() as outcome:
                outcome.maybe_written = error.maybe_written or attempt.batch is not None
                if self._closed:
                    self._check_open()
            batch = self._sender.take_over(attempt, error)
            self._sender.end_attempt(attempt)
            batch.outcome.signal, batch.trace_context = Signal(self._lock), frame_context.get()
        self._background.start_or_wake()
        self._background.wait_for_send(batch.outcome, 0)
        return send_result(batch, 0, batch.timestamp_ms, False)


def _in_turn(
    lock: threading.RLock, timeout_s: float, choose: Callable[..., int], *arguments: object
) -> int:
    """Call a user's partitioner from one thread at a time, because it may have state."""
    return call_locked(lock, partial(choose, *arguments), limited_s(timeout_s))
