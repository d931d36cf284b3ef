"""Read the committed records of one partition, wherever its leader is."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_migrate.errors import SourceLostError, SourceRefusalError
from streambus_migrate.source.committed import CommittedBatches, filter_committed
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages.fetch import FetchPartition, FetchRequest, FetchTopic

if TYPE_CHECKING:
    from streambus_migrate.source.cluster import KafkaCluster

_FETCH_BYTES_MAX, _BYTES_PER_OFFSET = 8 * 1024 * 1024, 64 * 1024
"""Fetch size limits: in total, and per requested offset."""
_READ_COMMITTED, _WAIT_MS = 1, 500
_ATTEMPTS, _BACKOFF_S = 10, 0.3
STALE_METADATA_ERRORS = {
    KafkaErrorCode.NOT_LEADER_OR_FOLLOWER,
    KafkaErrorCode.LEADER_NOT_AVAILABLE,
    KafkaErrorCode.FENCED_LEADER_EPOCH,
    KafkaErrorCode.UNKNOWN_LEADER_EPOCH,
    KafkaErrorCode.OFFSET_NOT_AVAILABLE,
    KafkaErrorCode.KAFKA_STORAGE_ERROR,
}
"""Errors that are retriable after a metadata refresh."""


async def fetch_committed(
    source: KafkaCluster, tp: tuple[str, int], offset: int, stop: int, channel: str = "read"
) -> CommittedBatches:
    """Fetch committed records in an offset range, with one request.

    Reads with the same `channel` share a connection to each broker.

    Raises:
        SourceError: The leader is unreachable, or returns no records at ``offset``.
        BatchError: The leader sent corrupt batches.
    """
    topic, partition = tp
    bytes_max = min(_FETCH_BYTES_MAX, (stop - offset) * _BYTES_PER_OFFSET)
    requested = FetchPartition(partition, -1, offset, partition_max_bytes=bytes_max)
    request = FetchRequest(
        max_wait_ms=_WAIT_MS,
        min_bytes=1,
        max_bytes=bytes_max,
        isolation_level=_READ_COMMITTED,
        topics=(FetchTopic(topic, source.topic_ids[topic], (requested,)),),
    )
    last_error: Exception | None = None
    for _ in range(_ATTEMPTS):
        try:
            connection = await source.connect(source.leaders[tp][0], channel)
            response = await connection.request(request)
        except SourceLostError as error:
            last_error = error
        else:
            code = response.error_code or response.responses[0].partitions[0].error_code
            if code:
                last_error = SourceRefusalError(connection.address, f"{topic}[{partition}]", code)
                if code not in STALE_METADATA_ERRORS:
                    break
            else:
                data = response.responses[0].partitions[0]
                aborted = [
                    (each.producer_id, each.first_offset)
                    for each in data.aborted_transactions or ()
                ]
                end = min(stop, data.last_stable_offset)
                found = filter_committed(data.records or b"", aborted, offset, end)
                if found.next_offset > offset:
                    return found
                problem = f"returned no records for {topic}[{partition}] at offset {offset}"
                last_error = SourceLostError(connection.address, problem)
        await asyncio.sleep(_BACKOFF_S)
        await source.topics([topic])
    assert last_error is not None
    raise last_error
