"""Kafka's DescribeShareGroupOffsets API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import NO_UUID, Int16, Int32, Int64, Uuid


class DescribeShareGroupOffsetsRequestTopic(NamedTuple):
    """One of ``DescribeShareGroupOffsetsRequestGroup.topics``."""

    topic_name: str = ""
    partitions: tuple[Int32, ...] = ()


class DescribeShareGroupOffsetsRequestGroup(NamedTuple):
    """One of ``DescribeShareGroupOffsetsRequest.groups``."""

    group_id: str = ""
    topics: tuple[DescribeShareGroupOffsetsRequestTopic, ...] | None = ()


class DescribeShareGroupOffsetsRequest(NamedTuple):
    """A request of the DescribeShareGroupOffsets API."""

    groups: tuple[DescribeShareGroupOffsetsRequestGroup, ...] = ()


class DescribeShareGroupOffsetsResponsePartition(NamedTuple):
    """One of ``DescribeShareGroupOffsetsResponseTopic.partitions``."""

    partition_index: Int32 = 0
    start_offset: Int64 = 0
    leader_epoch: Int32 = 0
    lag: Annotated[Int64, "1+ ignorable"] = -1
    error_code: Int16 = 0
    error_message: str | None = None


class DescribeShareGroupOffsetsResponseTopic(NamedTuple):
    """One of ``DescribeShareGroupOffsetsResponseGroup.topics``."""

    topic_name: str = ""
    topic_id: Uuid = NO_UUID
    partitions: tuple[DescribeShareGroupOffsetsResponsePartition, ...] = ()


class DescribeShareGroupOffsetsResponseGroup(NamedTuple):
    """One of ``DescribeShareGroupOffsetsResponse.groups``."""

    group_id: str = ""
    topics: tuple[DescribeShareGroupOffsetsResponseTopic, ...] = ()
    error_code: Int16 = 0
    error_message: str | None = None


class DescribeShareGroupOffsetsResponse(NamedTuple):
    """A response of the DescribeShareGroupOffsets API."""

    throttle_time_ms: Int32 = 0
    groups: tuple[DescribeShareGroupOffsetsResponseGroup, ...] = ()
