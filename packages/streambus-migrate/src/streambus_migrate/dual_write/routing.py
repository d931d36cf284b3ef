"""Forward producers' batches to each topic's primary cluster, and relay the responses.

Kafka allocates all producer ids. These could collide with ids that StreamBus allocates, so batches
sent to StreamBus get an id from a range that StreamBus never uses.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING

from streambus_migrate.errors import SourceError
from streambus_migrate.source.fetcher import MOVED
from streambus_protocol.errors import BatchError
from streambus_protocol.kafka import (
    KafkaErrorCode,
    read_record_batch_header,
    set_record_batch_producer,
)
from streambus_protocol.kafka.messages.produce import (
    PartitionProduceData,
    PartitionProduceResponse,
    ProduceRequest,
    ProduceResponse,
    TopicProduceData,
    TopicProduceResponse,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from streambus_migrate.source.cluster import KafkaCluster

    Parts = dict[str, list[PartitionProduceData]]
    """The batches for one broker, by topic."""
    Responses = dict[tuple[str, int], PartitionProduceResponse]

FOREIGN_ID = 1 << 62
"""The bit set in producer ids forwarded to StreamBus, to avoid collisions with its own ids."""
_LANES = 16
_LEADER = 1
_GRACE_S = 10.0


class Router:
    """Forwards each batch to its topic's primary cluster.

    Args:
        source: The client of the Kafka cluster.
        target: The client of StreamBus's Kafka listener.
        at_target: Names of the topics whose primary is StreamBus. Kafka is the primary of all
            others.
        wrote: Called with each partition that got records.
    """

    def __init__(
        self,
        source: KafkaCluster,
        target: KafkaCluster,
        at_target: Collection[str],
        wrote: Callable[[str, int], None],
    ) -> None:
        self._source = source
        self._target = target
        self._at_target = at_target
        self._wrote = wrote

    async def produce(self, request: ProduceRequest, client: int) -> asyncio.Task[ProduceResponse]:
        """Forward a request, and return a task that produces the response.

        The batches are in flight when this method returns, which preserves the order of each
        client's requests.

        Args:
            request: A non-transactional produce request that names its topics.
            client: A number that identifies the producer's connection.
        """
        responses: Responses = {}
        under_way = []
        for (cluster, node_id), parts in self._by_leader(request).items():
            try:
                connection = await cluster.connect(node_id, f"produce {client % _LANES}")
            except SourceError as error:
                await _refresh_leaders(cluster, parts)
                responses |= _refused(parts, KafkaErrorCode.LEADER_NOT_AVAILABLE, str(error))
                continue
            if cluster is self._target:
                responses |= _take_foreign_ids(parts)
            # A request with acks=0 is forwarded with acks=1, so the leader's response is awaited.
            handed_on = ProduceRequest(
                None, request.acks or _LEADER, request.timeout_ms, _topics(cluster, parts)
            )
            wait_limit_s = max(0, request.timeout_ms) / 1000 + _GRACE_S
            requested = asyncio.create_task(connection.ask(handed_on, wait_limit_s))
            under_way.append((cluster, parts, requested))
        return asyncio.create_task(self._collect(request, responses, under_way))

    def _by_leader(self, request: ProduceRequest) -> dict[tuple[KafkaCluster, int], Parts]:
        found: dict[tuple[KafkaCluster, int], Parts] = {}
        for topic in request.topic_data:
            cluster = self._target if topic.name in self._at_target else self._source
            for data in topic.partition_data:
                leader, _ = cluster.leaders.get((topic.name, data.partition_index), (-1, -1))
                found.setdefault((cluster, leader), {}).setdefault(topic.name, []).append(data)
        return found

    async def _collect(
        self,
        request: ProduceRequest,
        responses: Responses,
        under_way: list[tuple[KafkaCluster, Parts, asyncio.Task[ProduceResponse]]],
    ) -> ProduceResponse:
        throttle_ms = 0
        for cluster, parts, requested in under_way:
            try:
                response = await requested
            except SourceError as error:  # the outcome is unknown: the producer retries
                await _refresh_leaders(cluster, parts)
                responses |= _refused(parts, KafkaErrorCode.REQUEST_TIMED_OUT, str(error))
                continue
            throttle_ms = max(throttle_ms, response.throttle_time_ms)
            moved = False
            names = {cluster.topic_ids[name]: name for name in parts}
            for topic in response.responses:  # Kafka may reorder the topics
                name = topic.name or names[topic.topic_id]
                for one in topic.partition_responses:
                    responses[name, one.partition_index] = one
                    moved |= one.error_code in MOVED
                    if not one.error_code:
                        self._wrote(name, one.partition_index)
            if moved:
                await _refresh_leaders(cluster, parts)
        topics = tuple(
            TopicProduceResponse(
                topic.name,
                partition_responses=tuple(
                    responses[topic.name, data.partition_index] for data in topic.partition_data
                ),
            )
            for topic in request.topic_data
        )
        return ProduceResponse(topics, throttle_ms)


async def _refresh_leaders(cluster: KafkaCluster, parts: Parts) -> None:
    """Refresh the partition leaders, ignoring errors: the producer's retry refreshes them again."""
    with contextlib.suppress(SourceError):
        await cluster.topics(parts)


def _take_foreign_ids(parts: Parts) -> Responses:
    """Remap producer ids so they cannot collide with StreamBus's; reject invalid batches."""
    refused: Responses = {}
    for name in list(parts):
        good = []
        for data in parts[name]:
            records = memoryview(data.records or b"")
            try:
                producer_id = read_record_batch_header(records).producer_id
                if producer_id >= 0:
                    moved = set_record_batch_producer(records, producer_id | FOREIGN_ID)
                    data = data._replace(records=moved)
            except BatchError as error:
                refused |= _refused({name: [data]}, KafkaErrorCode.CORRUPT_MESSAGE, str(error))
            else:
                good.append(data)
        parts[name] = good
        if not good:
            del parts[name]
    return refused


def _topics(cluster: KafkaCluster, parts: Parts) -> tuple[TopicProduceData, ...]:
    return tuple(
        TopicProduceData(name, cluster.topic_ids[name], tuple(data)) for name, data in parts.items()
    )


def _refused(parts: Parts, code: KafkaErrorCode, problem: str) -> Responses:
    """Build an error response on behalf of a broker."""
    return {
        (name, data.partition_index): PartitionProduceResponse(
            data.partition_index, code, -1, error_message=problem
        )
        for name, given in parts.items()
        for data in given
    }
