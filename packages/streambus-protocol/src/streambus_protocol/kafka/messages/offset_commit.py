"""Kafka's OffsetCommit API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import NO_UUID, Int16, Int32, Int64, Uuid


class OffsetCommitRequestPartition(NamedTuple):
    """One of ``OffsetCommitRequestTopic.partitions``."""

    partition_index: Int32 = 0
    committed_offset: Int64 = 0
    committed_leader_epoch: Annotated[Int32, "6+ ignorable"] = -1
    committed_metadata: str | None = ""


class OffsetCommitRequestTopic(NamedTuple):
    """One of ``OffsetCommitRequest.topics``."""

    name: Annotated[str, "2-9 ignorable"] = ""
    topic_id: Annotated[Uuid, "10+ ignorable"] = NO_UUID
    partitions: tuple[OffsetCommitRequestPartition, ...] = ()


class OffsetCommitRequest(NamedTuple):
    """A request of the OffsetCommit API."""

    group_id: str = ""
    generation_id_or_member_epoch: Int32 = -1
    member_id: str = ""
    group_instance_id: Annotated[str | None, "7+"] = None
    retention_time_ms: Annotated[Int64, "2-4 ignorable"] = -1
    topics: tuple[OffsetCommitRequestTopic, ...] = ()


class OffsetCommitResponsePartition(NamedTuple):
    """One of ``OffsetCommitResponseTopic.partitions``."""

    partition_index: Int32 = 0
    error_code: Int16 = 0


class OffsetCommitResponseTopic(NamedTuple):
    """One of ``OffsetCommitResponse.topics``."""

    name: Annotated[str, "2-9 ignorable"] = ""
    topic_id: Annotated[Uuid, "10+ ignorable"] = NO_UUID
    partitions: tuple[OffsetCommitResponsePartition, ...] = ()


class OffsetCommitResponse(NamedTuple):
    """A response of the OffsetCommit API."""

    throttle_time_ms: Annotated[Int32, "3+ ignorable"] = 0
    topics: tuple[OffsetCommitResponseTopic, ...] = ()
