"""The part of a producer that is specific to tasks: ``send`` on a shared connection."""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING

import anyio

from streambus_client._aio._futures import AsyncSendFuture
from streambus_client._aio._pool import AsyncConnectionPool
from streambus_client._aio._primitives import checkpoint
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
    ClientError,
    DeliveryTimedOutError,
    PartitionNotFoundError,
    RequestTimedOutError,
)

if TYPE_CHECKING:
    from streambus_client._producer.fences import Fence
    from streambus_client._producer.idempotence import Sequencer
    from streambus_client._types import HeadersLike, TopicPartition

_CONCURRENT_SENDS_MAX = 64
"""The most concurrent idempotent sends to one partition: each needs its own producer id."""


class _Sends:
    """The sends to one partition that make their own requests.

    Attributes:
        records: the key of each record whose order matters, and a token for any other.
        slots: limits the requests in flight.
        sequencers: those that are in use.
        id_requests: how often a send has needed a new producer id.
    """

    def __init__(self) -> None:
        self.records: set[object] = set()
        self.slots = anyio.Semaphore(_CONCURRENT_SENDS_MAX)
        self.sequencers: set[Sequencer] = set()
        self.id_requests = 0


async def _as_direct_send(future: AsyncSendFuture) -> RecordMetadata:
    """Wait for a batched send; at its deadline, raise the last failure, as a direct send does."""
    try:
        return await future
    except DeliveryTimedOutError as error:
        last = error.__cause__
        failure = last if isinstance(last, ClientError) else RequestTimedOutError(str(error))
        raise failure._with_outcome(maybe_written=error.maybe_written) from failure.__cause__


class AsyncProducerShell(AsyncSendingClient):
    """Completes the shared producer: ``send`` makes its request in the calling task.

    A record that must follow another in flight joins a batch instead.
    """

    def _init_process_state(self) -> None:
        super()._init_process_state()
        self._sends: defaultdict[TopicPartition, _Sends] = defaultdict(_Sends)
        self._sending: set[TopicPartition] = set()
        self._core.sender.sending = self._sending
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
        order_key = partition if key is None else key
        count = self._core.cached_partition_count(topic, partition)
        if not count and topic in self._call_queues:  # a lookup would queue behind all other keys
            count = await self._cached_partition_count(topic, partition)
        if not count:
            look_up = partial(self._fresh_partition_count, topic, partition)
            if order_key is None:
                count = await look_up()
            else:
                count = await self._in_order(topic, look_up, (order_key,))
        elif order_key is not None and self._has_earlier_call(topic, order_key):
            await self._in_order(topic, checkpoint, (order_key,))
        where = self._core.choose_partition(topic, key, partition, count)
        self._core.partitioner.batch_closed(topic, where.partition)
        sends, fence = self._sends[where], self._find_fence(where, key)
        # Unacknowledged requests stay in order only on one connection, so they join no batch.
        token = key if order_key is not None and self._options.acks else object()
        if token in sends.records or self._core.must_queue(where, fence):
            follows_submit = self._submitted and self._core.accumulator.has_batches(where)
            while not (self._closing or self._core.accumulator.has_room(size_bytes)):
                wait = partial(self._wait_for_space, size_bytes)
                await self._in_order(topic, wait, (order_key,))
            self._end_call(topic)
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
                queued.has_sends, queued.due_at = True, queued.opened_at  # a send does not linger
                self._core.sender.schedule(where)
                self._background.start()
            except BaseException:
                self._wake_after_interruption()
                raise
            origin = queued.outcome, where, timestamp_ms, self._background.batch_completed
            future = AsyncSendFuture._at(index, origin)
            return await (future if follows_submit else _as_direct_send(future))
        topic_id = self._session.cluster.topic_id(topic)
        record = self._single_record(where, value, key, flat_headers, timestamp_ms, topic_id)
        self._end_call(topic)
        try:
            offset, append_time_ms = await self._send_directly(record, key, token, fence)
        except PartitionNotFoundError:
            now_count = self._session.cluster.partition_count(topic)
            if partition is not None or now_count is None or where.partition < now_count:
                raise
            # The topic was re-created with fewer partitions: choose among those.
            return await self._send_record(topic, value, key, None, headers, timestamp_ms)
        stored_ms = timestamp_ms if append_time_ms < 0 else append_time_ms
        return RecordMetadata(topic, where.partition, offset, stored_ms)

    async def _send_directly(
        self, record: SingleRecord, key: bytes | None, token: object, fence: Fence | None
    ) -> AppendResult:
        """Send a record in its own request, while the partition's later batches wait."""
        where = record.where
        sends = self._sends[where]
        try:
            sends.records.add(token)
            self._sending.add(where)
            if fence is not None:
                fence.is_busy = True
                result = await self._send_fenced(record, key, fence)
            elif self._options.idempotent:
                async with sends.slots:
                    result = await self._send_idempotent(record, key, sends)
            else:
                result = await self._run(send_one(self._session, record), self._send_pool)
            self._end_send(where, token)
        except BaseException:  # also if a signal handler has interrupted `_end_send`
            if fence is not None:
                fence.is_busy = False
            self._end_send(where, token)
            raise
        return result

    def _end_send(self, where: TopicPartition, token: object) -> None:
        records = self._sends[where].records
        records.discard(token)
        if not records:
            self._sending.discard(where)
            if self._core.accumulator.has_batches(where):
                self._core.sender.wakeups.wake_all()

    async def _send_idempotent(
        self, record: SingleRecord, key: bytes | None, sends: _Sends
    ) -> AppendResult:
        """Send a record under a producer id that no other task is using for its partition."""
        while (sequencer := self._idle_sequencer(record.where, sends)) is None:
            # The sends to different partitions share a new id, also if this caller is cancelled.
            sends.id_requests += 1
            job = "producer id", sends.id_requests
            await self._run_shared(job, partial(self._get_sequencer, record.deadline))
        try:
            sends.sequencers.add(sequencer)
            operation = send_idempotent(self._session, record, sequencer, None)
            return await self._run(operation, self._send_pool)
        except BaseException as error:
            self._abandon_send(record.where, key, sequencer, error)
            raise
        finally:
            sends.sequencers.discard(sequencer)

    def _idle_sequencer(self, where: TopicPartition, sends: _Sends) -> Sequencer | None:
        taken = sends.sequencers
        if fences := self._core.sender.fences.of_sends.get(where):
            taken = taken.union(each.sequencer for each in fences)
        for sequencer in self._sequencers:
            if sequencer not in taken and not sequencer.exhausted:
                return sequencer
        return None

    async def _get_sequencer(self, deadline: float) -> None:
        self._sequencers.append(await self._run(new_sequencer(self._session, deadline)))
