"""Kafka's TxnOffsetCommit API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import NO_UUID, Int16, Int32, Int64, Uuid


class TxnOffsetCommitRequestPartition(NamedTuple):
    """One of ``TxnOffsetCommitRequestTopic.partitions``."""

    partition_index: Int32 = 0
    committed_offset: Int64 = 0
    committed_leader_epoch: Annotated[Int32, "2+ ignorable"] = -1
    committed_metadata: str | None = ""


class TxnOffsetCommitRequestTopic(NamedTuple):
    """One of ``TxnOffsetCommitRequest.topics``."""

    name: Annotated[str, "0-5 ignorable"] = ""
    topic_id: Annotated[Uuid, "6+ ignorable"] = NO_UUID
    partitions: tuple[TxnOffsetCommitRequestPartition, ...] = ()


class TxnOffsetCommitRequest(NamedTuple):
    """A request of the TxnOffsetCommit API."""

    transactional_id: str = ""
    group_id: str = ""
    producer_id: Int64 = 0
    producer_epoch: Int16 = 0
    generation_id_or_member_epoch: Annotated[Int32, "3+"] = -1
    member_id: Annotated[str, "3+"] = ""
    group_instance_id: Annotated[str | None, "3+"] = None
    topics: tuple[TxnOffsetCommitRequestTopic, ...] = ()


class TxnOffsetCommitResponsePartition(NamedTuple):
    """One of ``TxnOffsetCommitResponseTopic.partitions``."""

    partition_index: Int32 = 0
    error_code: Int16 = 0


class TxnOffsetCommitResponseTopic(NamedTuple):
    """One of ``TxnOffsetCommitResponse.topics``."""

    name: Annotated[str, "0-5 ignorable"] = ""
    topic_id: Annotated[Uuid, "6+ ignorable"] = NO_UUID
    partitions: tuple[TxnOffsetCommitResponsePartition, ...] = ()


class TxnOffsetCommitResponse(NamedTuple):
    """A response of the TxnOffsetCommit API."""

    throttle_time_ms: Int32 = 0
    topics: tuple[TxnOffsetCommitResponseTopic, ...] = ()
