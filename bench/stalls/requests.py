"""The requests and pages whose work grows with the number of partitions or groups."""

from __future__ import annotations

import socket
from contextlib import closing
from http.client import HTTPConnection
from typing import TYPE_CHECKING, Any

from streambus_broker.config.addresses import split_address
from streambus_client import TopicPartition
from streambus_protocol import kafka
from streambus_protocol.kafka.messages import (
    create_topics,
    delete_topics,
    describe_configs,
    describe_groups,
    describe_log_dirs,
    describe_producers,
    describe_topic_partitions,
    find_coordinator,
    list_groups,
    list_offsets,
    list_partition_reassignments,
    metadata,
    offset_commit,
    offset_fetch,
    offset_for_leader_epoch,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client import Admin

TIMEOUT_S = 600
WIDE_GROUP = "wide"
"""A group with an offset in every partition."""
_TOPIC_RESOURCE = 2


def native(admin: Admin, topics: list[str], numbers: range) -> dict[str, Callable[[], object]]:
    """The native client's calls, by name."""
    offsets = {TopicPartition(name, number): 0 for name in topics for number in numbers}
    return {
        "list topics": admin.list_topics,
        "describe topic": lambda: admin.describe_topic(topics[0]),
        "alter topic": lambda: admin.alter_topic(topics[0], config={"retention_ms": 10**9}),
        "offsets": lambda: admin.offsets(topics[0]),
        "reset a group in all partitions": lambda: admin.reset_group(WIDE_GROUP, offsets),
        "describe that group": lambda: admin.describe_group(WIDE_GROUP),
        "list groups": admin.list_groups,
        "health": admin.health,
        "cluster health": admin.cluster_health,
        "describe cluster": admin.describe_cluster,
        "copy progress": admin.copy_progress,
        "plan a rebalance": lambda: admin.rebalance(dry_run=True),
    }


def kafka_requests(topics: list[str], numbers: range, groups: list[str]) -> list[tuple[Any, int]]:
    """Kafka's requests with their versions; each names all partitions, topics or groups."""

    def each_topic(kind: Any, partition: Callable[[int], Any]) -> tuple[Any, ...]:
        return tuple(kind(name, partitions=tuple(map(partition, numbers))) for name in topics)

    ends = each_topic(
        list_offsets.ListOffsetsTopic, lambda n: list_offsets.ListOffsetsPartition(n, -1, -1)
    )
    commits = each_topic(
        offset_commit.OffsetCommitRequestTopic,
        lambda n: offset_commit.OffsetCommitRequestPartition(n, 1),  # `native` has stored offset 0
    )
    epochs = each_topic(
        offset_for_leader_epoch.OffsetForLeaderTopic,
        offset_for_leader_epoch.OffsetForLeaderPartition,
    )
    producers = tuple(describe_producers.TopicRequest(name, tuple(numbers)) for name in topics)
    configs = tuple(
        describe_configs.DescribeConfigsResource(_TOPIC_RESOURCE, name, None) for name in topics
    )
    return [
        (metadata.MetadataRequest(None), 12),
        (describe_topic_partitions.DescribeTopicPartitionsRequest(), 0),
        (describe_configs.DescribeConfigsRequest(configs), 4),
        (describe_log_dirs.DescribeLogDirsRequest(None), 4),
        (describe_producers.DescribeProducersRequest(producers), 0),
        (list_partition_reassignments.ListPartitionReassignmentsRequest(topics=None), 0),
        (list_offsets.ListOffsetsRequest(-1, 0, ends), 7),
        (offset_for_leader_epoch.OffsetForLeaderEpochRequest(-1, epochs), 4),
        (offset_commit.OffsetCommitRequest(WIDE_GROUP, topics=commits), 8),
        (offset_fetch.OffsetFetchRequest(WIDE_GROUP, None), 7),
        (list_groups.ListGroupsRequest(), 4),
        (find_coordinator.FindCoordinatorRequest(coordinator_keys=tuple(groups)), 4),
        (describe_groups.DescribeGroupsRequest(tuple(groups)), 5),
    ]


def create_topics_request(topics: list[str], numbers: range) -> tuple[Any, int]:
    """Kafka's request that creates the topics."""
    wanted = tuple(create_topics.CreatableTopic(name, len(numbers), 1) for name in topics)
    return create_topics.CreateTopicsRequest(wanted, TIMEOUT_S * 1000), 7


def delete_topics_request(topics: list[str]) -> tuple[Any, int]:
    """Kafka's request that deletes the topics."""
    return delete_topics.DeleteTopicsRequest((), tuple(topics), TIMEOUT_S * 1000), 5


def pages(topic: str) -> list[str]:
    """The paths on the HTTP port."""
    console = ("", f"topic?name={topic}", f"topic?name={topic}&partitions=all", "access", "audit")
    more = (
        f"group?name={WIDE_GROUP}&all=1",
        "broker?id=1&all=1",
        f"settings?name={topic}",
        "schemas",
    )
    probes = ["/health", "/health/started", "/metrics", "/metrics/detail", "/metrics/kafka"]
    return probes + [f"/console/{page}" for page in (*console, *more)]


def call_kafka(address: str, request: Any, version: int) -> None:
    """Send a request, and check that its response reports no error."""
    with (
        socket.create_connection(split_address(address), TIMEOUT_S) as connection,
        connection.makefile("rb") as responses,
    ):
        # A connection's first request must be small.
        for message, its_version in ((metadata.MetadataRequest(()), 12), (request, version)):
            connection.sendall(kafka.encode_request(message, its_version, 1))
            frame = responses.read(int.from_bytes(responses.read(4)))
    kind = next(api.response for api in kafka.APIS.values() if api.request is type(request))
    if _has_error(kafka.decode_response(kind, frame, version)):
        raise RuntimeError(f"{type(request).__name__} has failed")


def _has_error(value: Any) -> bool:
    """Whether a message, or the first entry of any of its arrays, has an error code."""
    if not isinstance(value, tuple):
        return False
    parts = value if hasattr(value, "_fields") else value[:1]
    return bool(getattr(value, "error_code", 0)) or any(map(_has_error, parts))


def get(address: str, path: str) -> None:
    """Fetch a page, and check its status."""
    with closing(HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        text = response.read()
    if response.status != 200:
        raise RuntimeError(f"{path} answers {response.status}: {text[:300]!r}")
