"""The inventory of a Kafka cluster: offsets, sizes, settings."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_migrate.errors import SourceLostError, SourceRefusalError
from streambus_migrate.source.fetcher import MOVED
from streambus_protocol.kafka.messages.describe_configs import (
    DescribeConfigsRequest,
    DescribeConfigsResource,
)
from streambus_protocol.kafka.messages.describe_log_dirs import DescribeLogDirsRequest
from streambus_protocol.kafka.messages.list_offsets import (
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsTopic,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_migrate.source.cluster import KafkaCluster

EARLIEST, LATEST = -2, -1
_UNCOMMITTED, _COMMITTED = 0, 1
_TOPIC, _SET_FOR_TOPIC = 2, 1
_ATTEMPTS, _PAUSE_S = 10, 0.3
_DECIDING = {
    "retention.ms", "retention.bytes", "cleanup.policy", "delete.retention.ms",
    "min.compaction.lag.ms", "max.message.bytes", "message.timestamp.type",
}  # fmt: skip
"""The settings that decide which records a topic accepts and retains."""


async def offsets_at(
    source: KafkaCluster,
    partitions: Iterable[tuple[str, int]],
    time_ms: int,
    isolation: int = _COMMITTED,
) -> dict[tuple[str, int], int]:
    """Look up each partition's offset for a timestamp; LATEST gives the last stable offset.

    Raises:
        SourceError: A leader is unreachable.
    """
    found: dict[tuple[str, int], int] = {}
    left = set(partitions)
    for attempt in range(_ATTEMPTS):
        by_leader: dict[int, list[tuple[str, int]]] = {}
        for where in sorted(left):
            by_leader.setdefault(source.leaders.get(where, (-1, -1))[0], []).append(where)
        for node_id, mine in by_leader.items():
            if node_id >= 0:
                try:
                    found |= await _query_leader(source, node_id, mine, time_ms, isolation)
                except SourceLostError:
                    if attempt == _ATTEMPTS - 1:
                        raise
        left -= found.keys()
        if not left:
            return found
        await asyncio.sleep(_PAUSE_S)
        await source.topics({topic for topic, _ in left})
    topic, partition = min(left)
    raise SourceLostError(f"{topic}[{partition}]", "it has no leader")


async def high_watermarks(
    source: KafkaCluster, partitions: Iterable[tuple[str, int]]
) -> dict[tuple[str, int], int]:
    """Find where each partition ends, open transactions included.

    Raises:
        SourceError: A leader is unreachable.
    """
    return await offsets_at(source, partitions, LATEST, _UNCOMMITTED)


async def _query_leader(
    source: KafkaCluster,
    node_id: int,
    partitions: list[tuple[str, int]],
    time_ms: int,
    isolation: int,
) -> dict[tuple[str, int], int]:
    topics: dict[str, list[ListOffsetsPartition]] = {}
    for topic, partition in partitions:
        topics.setdefault(topic, []).append(ListOffsetsPartition(partition, -1, time_ms))
    request = ListOffsetsRequest(
        -1, isolation, tuple(ListOffsetsTopic(name, tuple(each)) for name, each in topics.items())
    )
    connection = await source.connect(node_id, "ask")
    response = await connection.ask(request)
    found = {}
    for topic in response.topics:
        for one in topic.partitions:
            if one.error_code and one.error_code not in MOVED:
                what = f"offsets of {topic.name}[{one.partition_index}]"
                raise SourceRefusalError(connection.address, what, one.error_code)
            if not one.error_code:
                found[topic.name, one.partition_index] = one.offset
    return found


async def settings_of(source: KafkaCluster, topics: Iterable[str]) -> dict[str, dict[str, str]]:
    """Return each topic's explicitly set settings, under Kafka's names.

    A value that a topic inherits from its brokers is included if it affects which records are
    accepted or retained. Otherwise the target's defaults would apply after the cutover, and might
    delete records.

    Raises:
        SourceError: No broker responds, or the caller may not see the settings.
    """
    resources = tuple(DescribeConfigsResource(_TOPIC, name, None) for name in topics)
    if not resources:
        return {}
    response = await source.ask(DescribeConfigsRequest(resources))
    found = {}
    for one in response.results:
        if one.error_code:
            what = f"settings of topic {one.resource_name}"
            raise SourceRefusalError("of the source", what, one.error_code)
        found[one.resource_name] = {
            each.name: each.value or ""
            for each in one.configs
            if each.config_source == _SET_FOR_TOPIC or each.name in _DECIDING
        }
    return found


async def sizes_of(source: KafkaCluster) -> dict[tuple[str, int], int]:
    """Return each partition's size on its leader; empty if the caller lacks permission."""
    found = {}
    for node_id in source.brokers:
        response = await (await source.connect(node_id, "ask")).ask(DescribeLogDirsRequest(None))
        for folder in response.results:
            for topic in folder.topics:
                for one in topic.partitions:
                    where = (topic.name, one.partition_index)
                    if source.leaders.get(where, (-1, -1))[0] == node_id:
                        found[where] = one.partition_size
    return found
