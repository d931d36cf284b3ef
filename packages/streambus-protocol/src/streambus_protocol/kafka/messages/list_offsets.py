"""Kafka's ListOffsets API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int8, Int16, Int32, Int64


class ListOffsetsPartition(NamedTuple):
    """One of ``ListOffsetsTopic.partitions``."""

    partition_index: Int32 = 0
    current_leader_epoch: Annotated[Int32, "4+ ignorable"] = -1
    timestamp: Int64 = 0


class ListOffsetsTopic(NamedTuple):
    """One of ``ListOffsetsRequest.topics``."""

    name: str = ""
    partitions: tuple[ListOffsetsPartition, ...] = ()


class ListOffsetsRequest(NamedTuple):
    """A request of the ListOffsets API."""

    replica_id: Int32 = 0
    isolation_level: Annotated[Int8, "2+"] = 0
    topics: tuple[ListOffsetsTopic, ...] = ()
    timeout_ms: Annotated[Int32, "10+ ignorable"] = 0


class ListOffsetsPartitionResponse(NamedTuple):
    """One of ``ListOffsetsTopicResponse.partitions``."""

    partition_index: Int32 = 0
    error_code: Int16 = 0
    timestamp: Int64 = -1
    offset: Int64 = -1
    leader_epoch: Annotated[Int32, "4+"] = -1


class ListOffsetsTopicResponse(NamedTuple):
    """One of ``ListOffsetsResponse.topics``."""

    name: str = ""
    partitions: tuple[ListOffsetsPartitionResponse, ...] = ()


class ListOffsetsResponse(NamedTuple):
    """A response of the ListOffsets API."""

    throttle_time_ms: Annotated[Int32, "2+ ignorable"] = 0
    topics: tuple[ListOffsetsTopicResponse, ...] = ()
