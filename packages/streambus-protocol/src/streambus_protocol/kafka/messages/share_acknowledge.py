"""Kafka's ShareAcknowledge API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import NO_UUID, Int8, Int16, Int32, Int64, Uuid


class AcknowledgementBatch(NamedTuple):
    """One of ``AcknowledgePartition.acknowledgement_batches``."""

    first_offset: Int64 = 0
    last_offset: Int64 = 0
    acknowledge_types: tuple[Int8, ...] = ()


class AcknowledgePartition(NamedTuple):
    """One of ``AcknowledgeTopic.partitions``."""

    partition_index: Int32 = 0
    acknowledgement_batches: tuple[AcknowledgementBatch, ...] = ()


class AcknowledgeTopic(NamedTuple):
    """One of ``ShareAcknowledgeRequest.topics``."""

    topic_id: Uuid = NO_UUID
    partitions: tuple[AcknowledgePartition, ...] = ()


class ShareAcknowledgeRequest(NamedTuple):
    """A request of the ShareAcknowledge API."""

    group_id: str | None = None
    member_id: str | None = ""
    share_session_epoch: Int32 = 0
    is_renew_ack: Annotated[bool, "2+"] = False
    topics: tuple[AcknowledgeTopic, ...] = ()


class LeaderIdAndEpoch(NamedTuple):
    """The value of ``PartitionData.current_leader``."""

    leader_id: Int32 = 0
    leader_epoch: Int32 = 0


class PartitionData(NamedTuple):
    """One of ``ShareAcknowledgeTopicResponse.partitions``."""

    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    current_leader: LeaderIdAndEpoch = LeaderIdAndEpoch()


class ShareAcknowledgeTopicResponse(NamedTuple):
    """One of ``ShareAcknowledgeResponse.responses``."""

    topic_id: Uuid = NO_UUID
    partitions: tuple[PartitionData, ...] = ()


class NodeEndpoint(NamedTuple):
    """One of ``ShareAcknowledgeResponse.node_endpoints``."""

    node_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    rack: str | None = None


class ShareAcknowledgeResponse(NamedTuple):
    """A response of the ShareAcknowledge API."""

    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    acquisition_lock_timeout_ms: Annotated[Int32, "2+ ignorable"] = 0
    responses: tuple[ShareAcknowledgeTopicResponse, ...] = ()
    node_endpoints: tuple[NodeEndpoint, ...] = ()
