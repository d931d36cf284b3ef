"""Kafka's OffsetForLeaderEpoch API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32, Int64


class OffsetForLeaderPartition(NamedTuple):
    """One of ``OffsetForLeaderTopic.partitions``."""

    partition: Int32 = 0
    current_leader_epoch: Int32 = -1
    leader_epoch: Int32 = 0


class OffsetForLeaderTopic(NamedTuple):
    """One of ``OffsetForLeaderEpochRequest.topics``."""

    topic: str = ""
    partitions: tuple[OffsetForLeaderPartition, ...] = ()


class OffsetForLeaderEpochRequest(NamedTuple):
    """A request of the OffsetForLeaderEpoch API."""

    replica_id: Annotated[Int32, "3+ ignorable"] = -2
    topics: tuple[OffsetForLeaderTopic, ...] = ()


class EpochEndOffset(NamedTuple):
    """One of ``OffsetForLeaderTopicResult.partitions``."""

    error_code: Int16 = 0
    partition: Int32 = 0
    leader_epoch: Int32 = -1
    end_offset: Int64 = -1


class OffsetForLeaderTopicResult(NamedTuple):
    """One of ``OffsetForLeaderEpochResponse.topics``."""

    topic: str = ""
    partitions: tuple[EpochEndOffset, ...] = ()


class OffsetForLeaderEpochResponse(NamedTuple):
    """A response of the OffsetForLeaderEpoch API."""

    throttle_time_ms: Int32 = 0
    topics: tuple[OffsetForLeaderTopicResult, ...] = ()
