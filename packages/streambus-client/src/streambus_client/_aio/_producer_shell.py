"""The part of a producer that is specific to tasks: ``send`` on a shared connection."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import anyio

from streambus_client._aio._futures import AsyncSendFuture
from streambus_client._aio._pool import AsyncConnectionPool
from streambus_client._aio._producer_io import AsyncSendingClient
from streambus_client._arguments import validate_partition, validate_timestamp
from streambus_client._producer.core import (
    AppendResult,
    SingleRecord,
    new_sequencer,
    send_idempotent,
    send_one,
    validate_record,
)
from streambus_client._types import RecordMetadata
from streambus_client.errors import (
    PartitionNotFoundError,
)

if TYPE_CHECKING:
    from streambus_client._types import HeadersLike

_CONCURRENT_SENDS_MAX = 64
"""The most concurrent sends of an idempotent producer: each needs its own producer id."""


class AsyncProducerShell(AsyncSendingClient):
    """Completes the shared producer: ``send`` makes its request in the calling task."""

    def _init_process_state(self) -> None:
        super()._init_process_state()
        self._send_slots = anyio.Semaphore(_CONCURRENT_SENDS_MAX)
        self._send_pool = AsyncConnectionPool(self._session, self._tasks)

    async def _close_resources(self) -> None:
        await super()._close_resources()
        await self._send_pool.close()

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
            if not self._core.accumulator.has_room(size_bytes):
                await self._wait_for_space(size_bytes)
            self._check_accepting()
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
            origin = queued.outcome, where, timestamp_ms, self._background.batch_completed
            return await AsyncSendFuture._at(index, origin)
        topic_id = self._session.cluster.topic_id(topic)
        record = self._single_record(where, value, key, flat_headers, timestamp_ms, topic_id)
        try:
            if self._options.idempotent:
                async with self._send_slots:
                    offset, append_time_ms = await self._send_idempotent(record)
            else:
                operation = send_one(self._session, record)
                offset, append_time_ms = await self._run(operation, self._send_pool)
        except PartitionNotFoundError:
            now_count = self._session.cluster.partition_count(topic)
            if partition is not None or now_count is None or where.partition < now_count:
                raise
            # The topic was re-created with fewer partitions: choose among those.
            return await self._send_record(topic, value, key, None, headers, timestamp_ms)
        stored_ms = timestamp_ms if append_time_ms < 0 else append_time_ms
        return RecordMetadata(topic, where.partition, offset, stored_ms)

    async def _send_idempotent(self, record: SingleRecord) -> AppendResult:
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
            self._release_sequencer(sequencer)

    async def _get_sequencer(self, deadline: float) -> None:
        self._sequencers.append(await self._run(new_sequencer(self._session, deadline)))
