"""The implementation of the blocking producer's public methods (``_producer``)."""

from __future__ import annotations

import _thread
import contextlib
import math
import time
from random import SystemRandom
from typing import TYPE_CHECKING, Any

from streambus_client._arguments import (
    check_topic,
    header_bytes,
    validate_headers,
    validate_partition,
    validate_timestamp,
)
from streambus_client._blocking._background import BackgroundSender
from streambus_client._blocking._encoding import EncodingClient
from streambus_client._blocking._fast_send import FastPath, FastPaths
from streambus_client._blocking._futures import SendFuture, SendManyFuture
from streambus_client._blocking._signal import is_lock_owned
from streambus_client._callbacks import run_callbacks
from streambus_client._clock import monotonic
from streambus_client._network.metadata import STALE_METADATA_CODES
from streambus_client._network.operations import (
    OVERDUE_S,
    partition_count,
    refresh_metadata,
    response_timeout_s,
)
from streambus_client._options import EXIT_S, end_of_millisecond, wall_clock_ms
from streambus_client._producer.core import (
    BURST_AFTER,
    RECORD_BYTES_MAX,
    ProducerCore,
    SingleRecord,
    new_sequencer,
    produce_error_code,
    resolve_partition_count,
    send_idempotent,
    send_one,
    too_large,
    validate_columns,
    validate_record,
)
from streambus_client._producer.encoding import encode_record
from streambus_client._producer.idempotence import SEQUENCE_CODES
from streambus_client._producer.plain_sends import PlainSendGuard
from streambus_client._tracing import Tracing, frame_context
from streambus_client._types import RecordMetadata, TopicPartition, merge_health
from streambus_client.errors import (
    BrokerError,
    ClientError,
    ConnectionLostError,
    PartitionNotFoundError,
    RequestTimedOutError,
    error_for,
)
from streambus_protocol import FRAME_BYTES_MAX, NO_PRODUCER, ApiKey

if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import TracebackType

    from streambus_client._arguments import FlatHeaders
    from streambus_client._blocking._connection import BlockingConnection
    from streambus_client._blocking._finalizers import Threads
    from streambus_client._options import ClientOptions, ProducerOptions
    from streambus_client._producer.idempotence import Sequencer
    from streambus_client._producer.outcome import Outcome
    from streambus_client._types import ClientHealth, HeadersLike
    from streambus_protocol import ProducerStamp

_new_tuple = tuple.__new__
_REFRESH_SHARES = 0.55, 0.95
"""The range of ages, as fractions of the maximum, at which metadata in use is refreshed."""


class SendingClient(EncodingClient):
    """Sends ``send`` records in the caller's thread, and ``submit`` records in the background.

    Args:
        client_options: the options that all clients have.
        options: the producer's options.
    """

    def __init__(self, client_options: ClientOptions, options: ProducerOptions) -> None:
        self._options = options
        self._now_ms = options.now_ms
        self._tracing = Tracing() if options.tracing else None
        self._may_burst = options.now_ms is wall_clock_ms and not options.tracing
        self._plain_sends = PlainSendGuard()
        super().__init__(client_options)

    def _init_process_state(self) -> None:
        super()._init_process_state()
        repeatable = self._options.repeatable
        self._response_timeout_s = response_timeout_s(
            self._session.options, 0, repeatable=repeatable
        )
        checks_leader = self._options.retries_max != 0
        self._overdue_s = min(OVERDUE_S if checks_leader else math.inf, self._response_timeout_s)
        # Producers that start together must not all refresh their metadata at the same moment.
        refresh_share = SystemRandom().uniform(*_REFRESH_SHARES)
        self._core = ProducerCore(self._session, self._options, refresh_share)
        self._background = BackgroundSender(self._core, self._runner)
        self._fast_paths = FastPaths(self._runner, self._core)
        self._sequencers: list[Sequencer] = []  # idle sequencers
        self._submitted = False  # whether `send` may have to queue behind submitted records

        self._transaction_client: SendingClient | None = None  # set by `new_transaction`

    def _threads(self) -> Threads:
        return self._background

    def _reset_after_fork(self) -> None:
        """After a fork: the parent alone sends the records submitted before it."""
        core = self._core
        super()._reset_after_fork()
        core.discard_after_fork()

    # --- One record -------------------------------------------------------------------------------

    def _send(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None,
        headers: HeadersLike | None,
        timestamp_ms: int | None,
    ) -> RecordMetadata:
        if self._tracing is None:
            return self._send_record(topic, value, key, partition, headers, timestamp_ms)
        with self._tracing.send_span(topic, headers) as traced_headers:
            return self._send_record(topic, value, key, partition, traced_headers, timestamp_ms)

    def _send_record(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None,
        headers: HeadersLike | None,
        timestamp_ms: int | None,
    ) -> RecordMetadata:
        timestamp_ms = self._now_ms() if timestamp_ms is None else validate_timestamp(timestamp_ms)
        flat_headers = validate_headers(headers) if headers else None
        fast_paths = self._fast_paths
        fast_path = None
        if partition is not None:
            partition = validate_partition(partition)
        elif type(topic) is str:
            fast_path = fast_paths.single_partition.get(topic)
        if fast_path is None or monotonic() >= fast_paths.expire_at:
            validate_record(topic, value, key, headers)
            self._check_open()
            fast_path = fast_paths.find(topic, key, partition)
        try:
            if self._options.idempotent:
                offset = self._send_idempotent(fast_path, value, key, flat_headers, timestamp_ms)
            else:
                offset = self._send_fast_path(
                    fast_path, value, key, flat_headers, timestamp_ms, None
                )
        except PartitionNotFoundError:
            count = self._session.cluster.partition_count(topic)
            if partition is not None or count is None or fast_path.where.partition < count:
                raise
            # The topic was re-created with fewer partitions: choose among those.
            return self._send_record(topic, value, key, None, headers, timestamp_ms)
        sent: RecordMetadata = _new_tuple(
            RecordMetadata, (topic, fast_path.where.partition, offset, timestamp_ms)
        )
        return sent

    def _send_idempotent(
        self,
        fast_path: FastPath,
        value: bytes | None,
        key: bytes | None,
        headers: FlatHeaders | None,
        timestamp_ms: int,
    ) -> int:
        """Send a record idempotently, under a producer id that no other thread is using."""
        try:
            sequencer = self._sequencers.pop()
        except IndexError:
            deadline = self._deadline(self._options.delivery_timeout_s)
            sequencer = self._run(new_sequencer(self._session, deadline))
        try:
            offset = self._send_fast_path(fast_path, value, key, headers, timestamp_ms, sequencer)
        except BaseException:
            sequencer.bump_epoch(fast_path.where)
            self._release_sequencer(sequencer)
            raise
        self._release_sequencer(sequencer)
        return offset

    def _release_sequencer(self, sequencer: Sequencer) -> None:
        if not sequencer.exhausted:
            self._sequencers.append(sequencer)

    def _send_fast_path(
        self,
        fast_path: FastPath,
        value: bytes | None,
        key: bytes | None,
        headers: FlatHeaders | None,
        timestamp_ms: int,
        sequencer: Sequencer | None,
    ) -> int:
        """Send on the fast path; take the general path if that does not succeed at once."""
        codec = self._options.codec
        stamp: ProducerStamp | None = None
        connection = None if self._submitted else self._fast_paths.connection(fast_path)
        if connection is not None:
            try:
                if sequencer is not None:
                    stamp = sequencer.assign_sequence(fast_path.where, 1)
                number, template = stamp or NO_PRODUCER, fast_path.template
                correlation_id = connection.core.next_id()
                if headers or codec:
                    batch = encode_record(value, key, headers, timestamp_ms, codec, number)
                    frame = template.frame(correlation_id, batch, frame_context.get())
                else:
                    frame = template.record_frame(correlation_id, value, key, timestamp_ms, number)
                if len(frame) > FRAME_BYTES_MAX:
                    raise too_large(fast_path.where.topic, len(frame))
                if len(frame) > connection.core.frame_bytes_max:
                    raise connection.core.too_large(frame)
            except BaseException:  # return the connection, which a stored traceback would pin
                fast_path.idle.append(connection)
                raise
            try:
                offset = self._exchange(fast_path, connection, frame, correlation_id)
            except BrokerError as error:
                if sequencer is None or error.code not in SEQUENCE_CODES:
                    raise
                # This was the first attempt, so the batch is not in the log.
                sequencer.on_rejected(fast_path.where, error.code)
                offset = stamp = None
            if offset is not None:
                return offset
        return self._send_slow_path(fast_path, value, key, headers, timestamp_ms, sequencer, stamp)

    def _exchange(
        self, fast_path: FastPath, connection: BlockingConnection, frame: bytes, correlation_id: int
    ) -> int | None:
        """Send a batch on its fast path; None if it has to be retried on the general path.

        Raises:
            ClientError: the broker returned a non-retriable error, or the send failed and retries
                are disabled.
        """
        pool = self._fast_paths.pool
        try:
            if self._options.acks == 0:
                connection.send_bytes(frame)
                pool.release(connection)
                return -1
            data = connection.exchange(frame, self._overdue_s)
            if data is not None:
                offset = fast_path.template.read_offset(data, correlation_id)
                if offset is not None:
                    pool.release(connection)
                    return offset
            connection.core.expect(correlation_id, ApiKey.PRODUCE)
            if data is not None:
                response = connection.read_response_rest(
                    data, correlation_id, self._response_timeout_s
                )
                pool.release(connection)
        except ClientError as error:
            if isinstance(error, ConnectionLostError | RequestTimedOutError):
                pool.record_failure(fast_path.address, error)
            self._handle_send_error(error, fast_path)
            return None
        if data is None:
            try:
                response = self._fast_paths.wait_for_overdue(
                    fast_path, connection, correlation_id, self._response_timeout_s
                )
            except ClientError as error:
                self._handle_send_error(error, fast_path)
                return None
        if response.error is not None:
            self._handle_send_error(response.error, fast_path)
            return None
        code, detail = produce_error_code(response.message)
        if not code:
            time.sleep(response.message.throttle_ms / 1000)  # over the user's quota
            found: int = response.message.partitions[0].base_offset
            return found
        self._handle_send_error(error_for(code, str(fast_path.where), detail or ""), fast_path)
        return None

    def _handle_send_error(self, error: ClientError, fast_path: FastPath) -> None:
        with self._lock:
            self._fast_paths.clear()
            if error.code in STALE_METADATA_CODES:
                self._session.cluster.invalidate(fast_path.where.topic)
                return  # the general path confirms the error
            self._session.cluster.mark_stale(fast_path.where.topic)
        if not error.retriable or self._options.retries_max == 0:
            raise error

    def _send_slow_path(
        self,
        fast_path: FastPath,
        value: bytes | None,
        key: bytes | None,
        headers: FlatHeaders | None,
        timestamp_ms: int,
        sequencer: Sequencer | None,
        stamp: ProducerStamp | None,
    ) -> int:
        """Send a record on the slow path, which handles retries and ordering.

        If the partition has pending submitted records, this record is sent after them.

        A record that already has a sequence number is retried with the same number.
        """
        where = fast_path.where
        if stamp is None:  # the fast path has not checked the record's size
            size_bytes, _ = validate_record(where.topic, value, key, None)
            size_bytes += header_bytes(headers) if headers else 0
            if size_bytes > RECORD_BYTES_MAX:
                raise too_large(where.topic, size_bytes)
        with self._lock:
            has_queued = self._core.accumulator.has_batches(where)
            self._submitted = not self._core.accumulator.empty
        if has_queued and stamp is None:
            pairs: Any = headers and list(zip(headers[::2], headers[1::2], strict=True))
            future = self._submit(
                where.topic,
                value,
                key,
                where.partition,
                pairs,
                timestamp_ms,
                has_trace_context=True,
            )
            return future.result().offset
        self._check_open()
        options = self._options

        def encode(number: ProducerStamp) -> bytes:
            return encode_record(value, key, headers, timestamp_ms, options.codec, number)

        record = SingleRecord(
            where,
            encode,
            options.acks,
            self._core.ack_timeout_ms,
            self._deadline(options.delivery_timeout_s),
            options.retries_max,
            fast_path.topic_id,
        )
        if sequencer is None:
            operation = send_one(self._session, record)
        else:
            operation = send_idempotent(self._session, record, sequencer, stamp)
        return self._run(operation)

    # --- Many records -----------------------------------------------------------------------------

    def _submit(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None,
        headers: HeadersLike | None,
        timestamp_ms: int | None,
        has_trace_context: bool = False,
    ) -> SendFuture:
        """Validate a record and append it to its batch, waiting for buffer space."""
        if self._tracing is not None and not has_trace_context:
            headers = self._tracing.inject_context(headers)
        time_ms = self._now_ms() if timestamp_ms is None else validate_timestamp(timestamp_ms)
        if partition is not None:
            partition = validate_partition(partition)
        size_bytes, flat_headers = validate_record(topic, value, key, headers)
        core, background = self._core, self._background
        count = 0
        try:
            while True:
                with self._lock:
                    if self._closed:
                        self._check_open()
                    self._submitted = True
                    added = core.submit(
                        topic, value, key, partition, flat_headers, time_ms, size_bytes, count
                    )
                    if added is not None:
                        batch, index = added
                        future = SendFuture()
                        future._index = index
                        future._origin = (
                            batch.outcome,
                            batch.where,
                            time_ms,
                            background.batch_completed,
                        )
                        if (
                            index >= BURST_AFTER
                            and self._may_burst
                            and timestamp_ms is None
                            and partition is None
                        ):
                            core.open_burst(
                                batch, future, key, end_of_millisecond, monotonic, self._lock
                            )
                        break
                if count:
                    self._wait_for_space(size_bytes)
                else:
                    count = self._cached_partition_count(topic, partition)
            if index == 0:
                background.start()
        except BaseException:
            self._wake_after_interruption()
            raise
        return future

    def _submit_many(
        self,
        topic: str,
        values: Sequence[bytes | None],
        keys: Sequence[bytes | None] | None,
        partition: int | None,
        timestamp_ms: int | None,
    ) -> SendManyFuture:
        timestamp_ms = self._now_ms() if timestamp_ms is None else validate_timestamp(timestamp_ms)
        if partition is not None:
            partition = validate_partition(partition)
        values, keys = validate_columns(topic, values, keys)
        core, background = self._core, self._background
        count = self._cached_partition_count(topic, partition)
        parts: list[tuple[Outcome, int, TopicPartition, int]] = []
        with self._lock:
            runs = core.split_into_runs(topic, values, keys, partition, count)
        try:
            for part in runs:
                while True:
                    with self._lock:
                        self._check_open()
                        if core.accumulator.has_room(part.size_bytes):
                            self._submitted = True
                            batch, index = core.extend(part, timestamp_ms)
                            break
                    self._wait_for_space(part.size_bytes)
                parts.append((batch.outcome, index, part.where, len(part.values)))
                background.start()
        except BaseException:
            self._wake_after_interruption()
            raise
        return SendManyFuture(parts, background.batch_completed)

    def _wait_for_space(self, size_bytes: int) -> None:
        """Wait until the buffer has room for ``size_bytes``, or the producer is closed."""
        self._background.start_or_wake()
        accumulator = self._core.accumulator
        self._background.batch_completed.wait_for(
            lambda: self._closed or accumulator.has_room(size_bytes), None
        )

    def _wake_after_interruption(self) -> None:
        """Wake the background sender, so that records accepted before an exception are sent."""
        if not self._core.accumulator.empty and not self._closed:
            self._background.start_or_wake()

    def _flush(self, timeout: float | None) -> None:
        if not self._background.flush(timeout):
            raise TimeoutError("not all submitted records are acknowledged yet")
        with self._lock:
            self._core.raise_unobserved()

    def _cached_partition_count(self, topic: str, partition: int | None) -> int:
        """Return the partition count, from cached metadata if it includes the partition.

        Metadata is refreshed in the background, so an outage does not block the caller. Batches
        wait for the refresh only if the metadata has expired.
        """
        cluster = self._session.cluster
        route = cluster.topics.get(topic)
        if route and not route.stale and (now := monotonic()) > self._core.refresh_at(topic):
            with self._lock:
                if now > self._core.fresh_until(topic):
                    cluster.mark_stale(topic)
                elif not route.is_refreshing:
                    route.is_refreshing = True
                    self._background.refresh(topic)
        count = cluster.partition_count(topic) or 0
        if (partition or 0) < count:
            return count
        deadline = self._deadline(self._options.delivery_timeout_s)
        return self._run(resolve_partition_count(self._session, topic, partition, deadline))

    def _partition_count(self, topic: str) -> int:
        check_topic(topic)
        deadline = self._deadline(self._options.delivery_timeout_s)
        if monotonic() > self._core.fresh_until(topic):
            self._run(refresh_metadata(self._session, [topic], deadline))
        return self._run(partition_count(self._session, topic, deadline))

    def _health(self) -> ClientHealth:
        own = self._session.health(self._core.accumulator.buffered_bytes)
        transaction_client = self._transaction_client
        return (
            own if transaction_client is None else merge_health(own, transaction_client._health())
        )

    # --- Closing ----------------------------------------------------------------------------------

    def _close(self, timeout: float | None) -> None:
        mid_transaction = self._transaction_client is not None and is_lock_owned(
            self._transaction_client._lock
        )
        if mid_transaction or is_lock_owned(self._lock) or self._background.in_background_thread():
            # Close in another thread: the interrupted call or running callback must return first.
            _thread.start_new_thread(self._close_in_thread, (timeout,))
            return
        self._closed = True  # later records are rejected rather than abandoned
        try:
            with contextlib.suppress(TimeoutError):
                self._flush(timeout)
        finally:
            self._force_close()

    def _close_in_thread(self, timeout: float | None) -> None:
        with contextlib.suppress(ClientError):  # futures and the log report failures
            self._close(timeout)

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if exc_type is None:
            self._close(None)
        elif issubclass(exc_type, Exception | SystemExit):
            with contextlib.suppress(ClientError):  # do not mask the block's own error
                self._close(EXIT_S if issubclass(exc_type, SystemExit) else None)
        else:
            self._force_close()

    def _force_close(self) -> None:
        if self._transaction_client is not None:
            self._transaction_client._force_close()
        super().close()
        self._background.stop()
        with self._lock:
            callbacks = self._core.close()
        self._background.batch_completed.notify()
        run_callbacks(callbacks)
