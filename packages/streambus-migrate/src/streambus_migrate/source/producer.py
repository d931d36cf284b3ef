"""Append batches to a Kafka partition as an idempotent producer (KIP-98: retries write once)."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_migrate.errors import SourceLostError, SourceRefusalError
from streambus_migrate.source.fetcher import MOVED
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages.init_producer_id import InitProducerIdRequest
from streambus_protocol.kafka.messages.produce import (
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)

if TYPE_CHECKING:
    from streambus_migrate.source.cluster import KafkaCluster

_ATTEMPTS, _PAUSE_S = 20, 0.5
_TIMEOUT_MS = 30_000
_ALL = -1
_PASSING = MOVED | {
    KafkaErrorCode.NOT_ENOUGH_REPLICAS,
    KafkaErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
    KafkaErrorCode.REQUEST_TIMED_OUT,
    KafkaErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    KafkaErrorCode.COORDINATOR_NOT_AVAILABLE,
}


async def new_producer_id(source: KafkaCluster) -> int:
    """Request a producer id from Kafka; its epoch is 0.

    Raises:
        SourceError: No broker responds, or the caller may not write.
    """
    for _ in range(_ATTEMPTS):
        response = await source.ask(InitProducerIdRequest(None, _TIMEOUT_MS))
        if not response.error_code:
            return int(response.producer_id)
        if response.error_code not in _PASSING:
            break
        await asyncio.sleep(_PAUSE_S)
    raise SourceRefusalError("of the source", "producer id", response.error_code)


async def produce(source: KafkaCluster, where: tuple[str, int], batch: bytes) -> int:
    """Append a batch that carries a producer id and a sequence number; return its first offset.

    Raises:
        SourceError: The leader does not respond, or rejects the request. The batch may have been
            appended.
    """
    topic, number = where
    data = TopicProduceData(topic, source.topic_ids[topic], (PartitionProduceData(number, batch),))
    request = ProduceRequest(None, _ALL, _TIMEOUT_MS, (data,))
    last: Exception
    for _ in range(_ATTEMPTS):
        try:
            connection = await source.connect(source.leaders[where][0], "produce")
            response = await connection.ask(request)
        except SourceLostError as error:
            last = error
        else:
            [[done]] = [each.partition_responses for each in response.responses]
            if not done.error_code:
                return int(done.base_offset)
            last = SourceRefusalError(connection.address, f"{topic}[{number}]", done.error_code)
            if done.error_code not in _PASSING:
                break
        await asyncio.sleep(_PAUSE_S)
        await source.topics([topic])
    raise last
