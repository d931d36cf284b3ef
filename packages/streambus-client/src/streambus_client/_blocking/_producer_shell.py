"""The parts of a producer that are specific to threads: the fast path of ``send``, and forks."""

from __future__ import annotations

import _thread
import contextlib
import time
from enum import Enum
from typing import TYPE_CHECKING, Any

from streambus_client._arguments import (
    header_bytes,
    validate_headers,
    validate_partition,
    validate_timestamp,
)
from streambus_client._blocking._fast_send import FastPath, FastPaths
from streambus_client._blocking._producer_io import SendingClient
from streambus_client._blocking._signal import is_lock_owned
from streambus_client._blocking._time_limit import limited_s
from streambus_client._network.metadata import STALE_METADATA_CODES
from streambus_client._network.operations import WriteOutcome
from streambus_client._producer.core import (
    RECORD_BYTES_MAX,
    AppendResult,
    new_sequencer,
    produce_error_code,
    send_idempotent,
    send_one,
    too_large,
    validate_record,
)
from streambus_client._producer.encoding import encode_record
from streambus_client._producer.idempotence import SEQUENCE_CODES
from streambus_client._producer.sender import COMMIT_POLL_MS
from streambus_client._tracing import frame_context
from streambus_client._types import RecordMetadata
from streambus_client.errors import (
    BrokerError,
    ClientError,
    ConnectionLostError,
    PartitionNotFoundError,
    RequestTimedOutError,
    error_for,
)
from streambus_client.runtime.clocks import monotonic
from streambus_protocol import FRAME_BYTES_MAX, NO_PRODUCER

if TYPE_CHECKING:
    from streambus_client._arguments import FlatHeaders
    from streambus_client._blocking._connection import BlockingConnection
    from streambus_client._blocking._finalizers import Threads
    from streambus_client._producer.idempotence import Sequencer
    from streambus_client._types import HeadersLike
    from streambus_protocol import ProducerStamp

_new_tuple = tuple.__new__


class _Failure(Enum):
    """How an attempt on the fast path has ended."""

    REFUSED = "the record was not written"
    UNCERTAIN = "the record may be written"
    TIMED_OUT = "the record may be written, and wait for replicas"


class ProducerShell(SendingClient):
    """Completes the generated producer: ``send`` writes to a socket from the calling thread."""

    def _init_process_state(self) -> None:
        super()._init_process_state()
        self._fast_paths = FastPaths(self._runner, self._core)

    def _threads(self) -> Threads:
        return self._background

    def _reset_after_fork(self) -> None:
        """After a fork: the parent alone sends the records submitted before it."""
        core = self._core
        super()._reset_after_fork()
        core.discard_after_fork()

    def _check_open(self) -> None:
        self._check_accepting()

    def _close(self, timeout: float | None) -> None:
        mid_transaction = self._transaction_client is not None and is_lock_owned(
            self._transaction_client._lock
        )
        if mid_transaction or is_lock_owned(self._lock) or self._background.in_background_thread():
            # Close in another thread: the interrupted call or running callback must return first.
            _thread.start_new_thread(self._close_in_thread, (timeout,))
            return
        super()._close(timeout)

    def _close_in_thread(self, timeout: float | None) -> None:
        with contextlib.suppress(ClientError):  # futures and the log report failures
            self._close(timeout)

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
            if self._submitted and (
                result := self._send_behind(fast_path, value, key, flat_headers, timestamp_ms)
            ):
                offset, append_time_ms = result
            elif self._options.idempotent:
                offset, append_time_ms = self._send_idempotent(
                    fast_path, value, key, flat_headers, timestamp_ms
                )
            else:
                offset, append_time_ms = self._send_fast_path(
                    fast_path, value, key, flat_headers, timestamp_ms, None
                )
        except PartitionNotFoundError:
            count = self._session.cluster.partition_count(topic)
            if partition is not None or count is None or fast_path.where.partition < count:
                raise
            # The topic was re-created with fewer partitions: choose among those.
            return self._send_record(topic, value, key, None, headers, timestamp_ms)
        stored_ms = timestamp_ms if append_time_ms < 0 else append_time_ms
        sent: RecordMetadata = _new_tuple(
            RecordMetadata, (topic, fast_path.where.partition, offset, stored_ms)
        )
        return sent

    def _send_behind(
        self,
        fast_path: FastPath,
        value: bytes | None,
        key: bytes | None,
        headers: FlatHeaders | None,
        timestamp_ms: int,
    ) -> AppendResult | None:
        """Send a record behind its partition's submitted or abandoned ones; None without any."""
        core, where, fences = self._core, fast_path.where, self._core.sender.fences
        pairs: Any = headers and list(zip(headers[::2], headers[1::2], strict=True))
        validate_record(where.topic, value, key, pairs)
        self._check_open()
        record = self._single_record(where, value, key, headers, timestamp_ms, fast_path.topic_id)
        held = None
        try:
            with self._lock:
                self._submitted = bool(
                    not core.accumulator.empty or fences.of_sends or fences.of_batches
                )
                fence = self._find_fence(where, key)
                if not core.must_queue(where, fence):
                    if fence is None:
                        return None
                    held, fence.is_busy = fence, True
            if held is not None:
                result = self._send_fenced(record, key, held)
                self._release_sequencer(held.sequencer)
                return result
        except BaseException:
            if held is not None:
                held.is_busy = False
            raise
        future = self._submit(
            where.topic, value, key, where.partition, pairs, timestamp_ms, has_trace_context=True
        )
        if not (
            future.done() or self._background.batch_completed.wait_for(future.done, limited_s())
        ):
            raise RequestTimedOutError(f"the record is still queued behind others for {where}")
        sent = future.result()
        return sent.offset, sent.timestamp_ms

    def _release_sequencer(self, sequencer: Sequencer) -> None:
        if not sequencer.exhausted:
            self._sequencers.append(sequencer)

    def _send_idempotent(
        self,
        fast_path: FastPath,
        value: bytes | None,
        key: bytes | None,
        headers: FlatHeaders | None,
        timestamp_ms: int,
    ) -> AppendResult:
        """Send a record idempotently, under a producer id that no other thread is using."""
        try:
            sequencer = self._sequencers.pop()
        except IndexError:
            deadline = self._deadline(self._options.delivery_timeout_s)
            sequencer = self._run(new_sequencer(self._session, deadline))
        try:
            result = self._send_fast_path(fast_path, value, key, headers, timestamp_ms, sequencer)
        except BaseException as error:
            if not self._abandon_send(fast_path.where, key, sequencer, error):
                self._release_sequencer(sequencer)
            raise
        self._release_sequencer(sequencer)
        return result

    def _send_fast_path(
        self,
        fast_path: FastPath,
        value: bytes | None,
        key: bytes | None,
        headers: FlatHeaders | None,
        timestamp_ms: int,
        sequencer: Sequencer | None,
    ) -> AppendResult:
        """Send on the fast path; take the general path if that does not succeed at once."""
        codec = self._options.codec
        stamp: ProducerStamp | None = None
        result: AppendResult | _Failure = _Failure.REFUSED
        connection = self._fast_paths.connection(fast_path)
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
                result = self._exchange(fast_path, connection, frame, correlation_id)
            except BrokerError as error:
                if sequencer is None or error.code not in SEQUENCE_CODES:
                    raise
                # This was the first attempt, so the batch is not in the log.
                sequencer.on_rejected(fast_path.where, error.code)
                stamp = None
        if not isinstance(result, _Failure):
            return result
        return self._send_slow_path(
            fast_path, value, key, headers, timestamp_ms, sequencer, stamp, result
        )

    def _exchange(
        self, fast_path: FastPath, connection: BlockingConnection, frame: bytes, correlation_id: int
    ) -> AppendResult | _Failure:
        """Send a batch on its fast path; a failure has to be retried on the general path.

        Raises:
            ClientError: the broker returned a non-retriable error, or the send failed and retries
                are disabled.
        """
        pool = self._fast_paths.pool
        try:
            if self._options.acks == 0:
                connection.send_bytes(frame)
                pool.release(connection)
                return -1, -1
            data = connection.exchange(frame, self._fast_paths.first_wait_s)
            if data is not None:
                offset = fast_path.template.read_offset(data, correlation_id)
                if offset is not None:
                    pool.release(connection)
                    return offset, -1  # the template matches no response with an append time
        except ClientError as error:
            if isinstance(error, ConnectionLostError | RequestTimedOutError):
                pool.record_failure(fast_path.address, error)
            return self._handle_send_error(error, fast_path)
        try:
            response = self._fast_paths.finish(fast_path, connection, correlation_id, data)
        except ClientError as error:
            return self._handle_send_error(error, fast_path)
        if response.error is not None:
            return self._handle_send_error(response.error, fast_path)
        code, detail = produce_error_code(response.message)
        if not code:
            time.sleep(response.message.throttle_ms / 1000)  # over the user's quota
            produced = response.message.partitions[0]
            return produced.base_offset, produced.append_time_ms
        return self._handle_send_error(
            error_for(code, str(fast_path.where), detail or ""), fast_path
        )

    def _handle_send_error(self, error: ClientError, fast_path: FastPath) -> _Failure:
        with self._lock:
            self._fast_paths.clear()
            if error.code in STALE_METADATA_CODES:
                self._session.cluster.invalidate(fast_path.where.topic)
                return _Failure.REFUSED  # the general path confirms the error
            self._session.cluster.mark_stale(fast_path.where.topic)
        if not error.retriable or self._options.retries_max == 0:
            raise error
        if isinstance(error, RequestTimedOutError):
            return _Failure.TIMED_OUT
        return _Failure.UNCERTAIN if error.maybe_written else _Failure.REFUSED

    def _send_slow_path(
        self,
        fast_path: FastPath,
        value: bytes | None,
        key: bytes | None,
        headers: FlatHeaders | None,
        timestamp_ms: int,
        sequencer: Sequencer | None,
        stamp: ProducerStamp | None,
        failure: _Failure,
    ) -> AppendResult:
        """Send a record on the slow path, which handles retries.

        A record that already has a sequence number is retried with the same number.
        """
        where = fast_path.where
        if stamp is None:  # the fast path has not checked the record's size
            size_bytes, _ = validate_record(where.topic, value, key, None)
            size_bytes += header_bytes(headers) if headers else 0
            if size_bytes > RECORD_BYTES_MAX:
                raise too_large(where.topic, size_bytes)
        with WriteOutcome() as outcome:
            outcome.maybe_written = failure is not _Failure.REFUSED
            self._check_open()
        record = self._single_record(where, value, key, headers, timestamp_ms, fast_path.topic_id)
        record = record._replace(maybe_written=outcome.maybe_written)
        if failure is _Failure.TIMED_OUT and self._options.retries_freely:
            # A partition that cannot commit must leave the few connections to other threads.
            record = record._replace(timeout_ms=COMMIT_POLL_MS)
        if sequencer is None:
            operation = send_one(self._session, record)
        else:
            operation = send_idempotent(self._session, record, sequencer, stamp)
        return self._run(operation)
