"""The implementation of the async producer's public methods (``_producer``)."""

from __future__ import annotations

import contextlib
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING

import anyio

from streambus_client._aio._background import AsyncBackgroundSender
from streambus_client._aio._encoding import AsyncEncodingClient
from streambus_client._aio._futures import AsyncSendFuture, AsyncSendManyFuture, wait_for_all
from streambus_client._aio._pool import AsyncConnectionPool
from streambus_client._arguments import check_topic, validate_partition, validate_timestamp
from streambus_client._callbacks import run_callbacks
from streambus_client._clock import monotonic
from streambus_client._network.operations import OVERDUE_S, partition_count, refresh_metadata
from streambus_client._options import EXIT_S, end_of_millisecond, wall_clock_ms
from streambus_client._producer.core import (
    BURST_AFTER,
    RECORD_BYTES_MAX,
    ProducerCore,
    SingleRecord,
    new_sequencer,
    resolve_partition_count,
    send_idempotent,
    send_one,
    too_large,
    validate_columns,
    validate_record,
)
from streambus_client._producer.encoding import encode_record
from streambus_client._producer.plain_sends import PlainSendGuard
from streambus_client._tracing import Tracing
from streambus_client._types import RecordMetadata, TopicPartition, merge_health
from streambus_client.errors import (
    BrokerUnreachableError,
    ClientClosedError,
    ClientError,
    PartitionNotFoundError,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from streambus_client._options import ClientOptions, ProducerOptions
    from streambus_client._producer.idempotence import Sequencer
    from streambus_client._producer.outcome import Outcome
    from streambus_client._types import ClientHealth, HeadersLike
    from streambus_protocol import ProducerStamp

_CONCURRENT_SENDS_MAX = 64
"""The most concurrent sends of an idempotent producer: each needs its own producer id."""

_YIELD_INTERVAL_S = 0.005
"""How long ``submit`` may run without yielding; sending and Ctrl-C need the event loop."""
_NO_LOCK = nullcontext()


class AsyncSendingClient(AsyncEncodingClient):
    """Sends ``send`` records in the caller's task, and ``submit`` records in the background.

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
        self._core = ProducerCore(self._session, options)
        self._send_slots = anyio.Semaphore(_CONCURRENT_SENDS_MAX)
        self._sequencers: list[Sequencer] = []  # idle sequencers
        self._yield_at = 0.0  # when ``submit`` next yields to the event loop
        self._closing = False  # once set, records are rejected: the last flush would miss them
        self._send_pool = AsyncConnectionPool(self._session, self._tasks)
        self._batch_pool = AsyncConnectionPool(self._session, self._tasks)
        self._background = AsyncBackgroundSender(
            self._core, self._batch_pool, self._tasks, self._run
        )

        self._transaction_client: AsyncSendingClient | None = None  # set by `new_transaction`

    # --- One record -------------------------------------------------------------------------------

    async def _send(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None,
        headers: HeadersLike | None,
        timestamp_ms: int | None,
    ) -> RecordMetadata:
        if self._tracing is None:
            return await self._send_record(topic, value, key, partition, headers, timestamp_ms)
        with self._tracing.send_span(topic, headers) as traced_headers:
            return await self._send_record(
                topic, value, key, partition, traced_headers, timestamp_ms
            )

    async def _send_record(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None,
        headers: HeadersLike | None,
        timestamp_ms: int | None,
    ) -> RecordMetadata:
        timestamp_ms = self._now_ms() if timestamp_ms is None else validate_timestamp(timestamp_ms)
        if partition is not None:
            partition = validate_partition(partition)
        size_bytes, flat_headers = validate_record(topic, value, key, headers)
        self._check_open()
        count = self._core.cached_partition_count(
            topic, partition
        ) or await self._fresh_partition_count(topic, partition)
        where = self._core.choose_partition(topic, key, partition, count)
        self._core.partitioner.batch_closed(topic, where.partition)
        if self._core.accumulator.has_batches(where):
            await self._wait_for_space(size_bytes)
            try:
                queued, index = self._core.append(
                    where,
                    key,
                    value,
                    flat_headers,
                    timestamp_ms,
                    size_bytes,
                    pinned=partition is not None,
                )
            except BaseException:
                self._wake_after_interruption()
                raise
            origin = queued.outcome, where, timestamp_ms, self._background.done
            return await AsyncSendFuture._at(index, origin)
        options = self._options

        def encode(number: ProducerStamp) -> bytes:
            batch = encode_record(value, key, flat_headers, timestamp_ms, options.codec, number)
            if len(batch) > RECORD_BYTES_MAX:
                raise too_large(topic, len(batch))
            return batch

        record = SingleRecord(
            where,
            encode,
            options.acks,
            self._core.ack_timeout_ms,
            self._deadline(options.delivery_timeout_s),
            options.retries_max,
            self._session.cluster.topic_id(topic),
        )
        try:
            if options.idempotent:
                async with self._send_slots:
                    offset = await self._send_idempotent(record)
            else:
                offset = await self._run(send_one(self._session, record), self._send_pool)
        except PartitionNotFoundError:
            now_count = self._session.cluster.partition_count(topic)
            if partition is not None or now_count is None or where.partition < now_count:
                raise
            # The topic was re-created with fewer partitions: choose among those.
            return await self._send_record(topic, value, key, None, headers, timestamp_ms)
        return RecordMetadata(topic, where.partition, offset, timestamp_ms)

    async def _send_idempotent(self, record: SingleRecord) -> int:
        """Send a record idempotently, under a producer id that no other task is using."""
        while not self._sequencers:
            # If this caller is cancelled, the next one gets the sequencer.
            await self._run_shared(object(), partial(self._get_sequencer, record.deadline))
        sequencer = self._sequencers.pop()
        try:
            operation = send_idempotent(self._session, record, sequencer, None)
            return await self._run(operation, self._send_pool)
        except BaseException:
            sequencer.bump_epoch(record.where)
            raise
        finally:
            if not sequencer.exhausted:
                self._sequencers.append(sequencer)

    async def _get_sequencer(self, deadline: float) -> None:
        self._sequencers.append(await self._run(new_sequencer(self._session, deadline)))

    # --- Many records -----------------------------------------------------------------------------

    async def _submit(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None,
        headers: HeadersLike | None,
        timestamp_ms: int | None,
        check: Callable[[], None] | None = None,
    ) -> AsyncSendFuture:
        """Add a record to its batch.

        ``check`` is called after the last wait, and may raise to reject the record.
        """
        if self._tracing is not None:
            headers = self._tracing.inject_context(headers)
        may_burst = timestamp_ms is None and partition is None and self._may_burst
        timestamp_ms = self._now_ms() if timestamp_ms is None else validate_timestamp(timestamp_ms)
        if partition is not None:
            partition = validate_partition(partition)
        size_bytes, flat_headers = validate_record(topic, value, key, headers)
        self._check_open()
        core, background = self._core, self._background
        count = 0
        if self._closing or self._session.clock() >= self._yield_at:
            await self._wait_for_space(size_bytes)
        try:
            while True:
                if check is not None:
                    check()
                added = core.submit(
                    topic, value, key, partition, flat_headers, timestamp_ms, size_bytes, count
                )
                if added is not None:
                    break
                count = core.cached_partition_count(topic, partition)
                count = count or await self._cached_partition_count(topic, partition)
                await self._wait_for_space(size_bytes)
            batch, index = added
            if index == 0:
                background.start()
        except BaseException:
            self._wake_after_interruption()
            raise
        future = AsyncSendFuture()
        future._index = index
        future._origin = batch.outcome, batch.where, timestamp_ms, background.done
        if index >= BURST_AFTER and may_burst:
            core.open_burst(batch, future, key, end_of_millisecond, monotonic, _NO_LOCK)
        return future

    def _wake_after_interruption(self) -> None:
        """Wake the background sender, so that records accepted before an exception are sent."""
        if not self._core.accumulator.empty and not self._closing:
            self._background.start_or_wake()

    async def _submit_many(
        self,
        topic: str,
        values: Sequence[bytes | None],
        keys: Sequence[bytes | None] | None,
        partition: int | None,
        timestamp_ms: int | None,
    ) -> AsyncSendManyFuture:
        timestamp_ms = self._now_ms() if timestamp_ms is None else validate_timestamp(timestamp_ms)
        if partition is not None:
            partition = validate_partition(partition)
        values, keys = validate_columns(topic, values, keys)
        self._check_open()
        count = self._core.cached_partition_count(
            topic, partition
        ) or await self._cached_partition_count(topic, partition)
        parts: list[tuple[Outcome, int, TopicPartition, int]] = []
        for part in self._core.split_into_runs(topic, values, keys, partition, count):
            await self._wait_for_space(part.size_bytes)
            try:
                batch, index = self._core.extend(part, timestamp_ms)
                if index == 0 or batch.closed:
                    self._background.start()
            except BaseException:
                self._wake_after_interruption()
                raise
            parts.append((batch.outcome, index, part.where, len(part.values)))
        return AsyncSendManyFuture(parts, self._background.done)

    async def _wait_for_space(self, size_bytes: int) -> None:
        """Wait while the buffer is full, and periodically yield to other tasks."""
        if self._session.clock() >= self._yield_at:
            await anyio.lowlevel.checkpoint()
            self._yield_at = self._session.clock() + _YIELD_INTERVAL_S
        while not (self._closing or self._core.accumulator.has_room(size_bytes)):
            self._background.start_or_wake()
            await self._background.space_available.wait()
        if self._closing:
            raise ClientClosedError(f"this {type(self).__name__} is closed")

    async def _flush(self, timeout: float | None) -> None:
        self._core.accumulator.close_all()
        outcomes = [batch.outcome for batch in self._core.accumulator.pending()]
        if outcomes:
            self._background.start_or_wake()
        if not await wait_for_all(outcomes, self._background.done, timeout):
            raise TimeoutError("not all submitted records are acknowledged yet")
        self._core.raise_unobserved()

    # --- Topic metadata ---------------------------------------------------------------------------

    async def _partition_count(self, topic: str) -> int:
        check_topic(topic)
        self._check_open()
        return self._core.cached_partition_count(topic, None) or await self._fresh_partition_count(
            topic
        )

    async def _fresh_partition_count(self, topic: str, partition: int | None = None) -> int:
        """The partition count, refreshing the metadata if it has expired."""
        count = await self._run_shared(
            (topic, "metadata"), partial(self._fetch_partition_count, topic)
        )
        if (partition or 0) < count:
            return count
        deadline = self._deadline(self._options.delivery_timeout_s)
        return await self._run(resolve_partition_count(self._session, topic, partition, deadline))

    async def _cached_partition_count(self, topic: str, partition: int | None) -> int:
        """Return the partition count; use stale metadata in an outage, so buffering continues."""
        cluster = self._session.cluster
        route = cluster.topics.get(topic)
        if route is None or (partition or 0) >= len(route.partitions):
            return await self._fresh_partition_count(topic, partition)
        if not route.stale:
            with anyio.move_on_after(OVERDUE_S), contextlib.suppress(BrokerUnreachableError):
                return await self._fresh_partition_count(topic)
            cluster.mark_stale(topic)  # the sender refreshes it before sending
        return len(route.partitions)

    async def _fetch_partition_count(self, topic: str) -> int:
        deadline = self._deadline(self._options.delivery_timeout_s)
        if topic in self._session.cluster.topics:
            await self._run(refresh_metadata(self._session, [topic], deadline))
        return await self._run(partition_count(self._session, topic, deadline))

    def _health(self) -> ClientHealth:
        own = self._session.health(self._core.accumulator.buffered_bytes)
        transaction_client = self._transaction_client
        return (
            own if transaction_client is None else merge_health(own, transaction_client._health())
        )

    # --- Closing ----------------------------------------------------------------------------------

    async def _close(self, timeout: float | None) -> None:
        self._closing = True
        try:
            if not self._closed:
                with contextlib.suppress(TimeoutError):
                    await self._flush(timeout)
        finally:
            await self._shutdown()

    async def _on_exit(self, exc_type: type[BaseException] | None) -> None:
        if exc_type is None:
            await self._close(None)
        elif issubclass(exc_type, Exception | SystemExit):
            with contextlib.suppress(ClientError):  # do not mask the block's own error
                await self._close(EXIT_S if issubclass(exc_type, SystemExit) else None)

    async def _close_resources(self) -> None:
        self._closing = True
        if self._transaction_client is not None:
            await self._transaction_client._shutdown()
        await super()._close_resources()
        await self._send_pool.close()
        await self._batch_pool.close()
        callbacks = self._core.close()
        self._background.done.notify()
        self._background.space_available.notify()
        run_callbacks(callbacks)
