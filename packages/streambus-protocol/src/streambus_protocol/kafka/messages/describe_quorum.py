"""Kafka's DescribeQuorum API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import NO_UUID, Int16, Int32, Int64, UInt16, Uuid


class RequestPartitionData(NamedTuple):
    """One of ``RequestTopicData.partitions``."""

    partition_index: Int32 = 0


class RequestTopicData(NamedTuple):
    """One of ``DescribeQuorumRequest.topics``."""

    topic_name: str = ""
    partitions: tuple[RequestPartitionData, ...] = ()


class DescribeQuorumRequest(NamedTuple):
    """A request of the DescribeQuorum API."""

    topics: tuple[RequestTopicData, ...] = ()


class ReplicaState(NamedTuple):
    """One of ``ResponsePartitionData.current_voters``."""

    replica_id: Int32 = 0
    replica_directory_id: Annotated[Uuid, "2+"] = NO_UUID
    log_end_offset: Int64 = 0
    last_fetch_timestamp: Annotated[Int64, "1+ ignorable"] = -1
    last_caught_up_timestamp: Annotated[Int64, "1+ ignorable"] = -1


class ResponsePartitionData(NamedTuple):
    """One of ``ResponseTopicData.partitions``."""

    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: Annotated[str | None, "2+ ignorable"] = ""
    leader_id: Int32 = 0
    leader_epoch: Int32 = 0
    high_watermark: Int64 = 0
    current_voters: tuple[ReplicaState, ...] = ()
    observers: tuple[ReplicaState, ...] = ()


class ResponseTopicData(NamedTuple):
    """One of ``DescribeQuorumResponse.topics``."""

    topic_name: str = ""
    partitions: tuple[ResponsePartitionData, ...] = ()


class Listener(NamedTuple):
    """One of ``Node.listeners``."""

    name: str = ""
    host: str = ""
    port: UInt16 = 0


class Node(NamedTuple):
    """One of ``DescribeQuorumResponse.nodes``."""

    node_id: Int32 = 0
    listeners: tuple[Listener, ...] = ()


class DescribeQuorumResponse(NamedTuple):
    """A response of the DescribeQuorum API."""

    error_code: Int16 = 0
    error_message: Annotated[str | None, "2+ ignorable"] = ""
    topics: tuple[ResponseTopicData, ...] = ()
    nodes: Annotated[tuple[Node, ...], "2+"] = ()
