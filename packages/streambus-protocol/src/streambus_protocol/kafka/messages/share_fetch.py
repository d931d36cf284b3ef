"""Kafka's ShareFetch API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import NO_UUID, Int8, Int16, Int32, Int64, Records, Uuid


class AcknowledgementBatch(NamedTuple):
    """One of ``FetchPartition.acknowledgement_batches``."""

    first_offset: Int64 = 0
    last_offset: Int64 = 0
    acknowledge_types: tuple[Int8, ...] = ()


class FetchPartition(NamedTuple):
    """One of ``FetchTopic.partitions``."""

    partition_index: Int32 = 0
    acknowledgement_batches: tuple[AcknowledgementBatch, ...] = ()


class FetchTopic(NamedTuple):
    """One of ``ShareFetchRequest.topics``."""

    topic_id: Uuid = NO_UUID
    partitions: tuple[FetchPartition, ...] = ()


class ForgottenTopic(NamedTuple):
    """One of ``ShareFetchRequest.forgotten_topics_data``."""

    topic_id: Uuid = NO_UUID
    partitions: tuple[Int32, ...] = ()


class ShareFetchRequest(NamedTuple):
    """A request of the ShareFetch API."""

    group_id: str | None = None
    member_id: str | None = ""
    share_session_epoch: Int32 = 0
    max_wait_ms: Int32 = 0
    min_bytes: Int32 = 0
    max_bytes: Int32 = 2147483647
    max_records: Int32 = 0
    batch_size: Int32 = 0
    share_acquire_mode: Annotated[Int8, "2+ ignorable"] = 0
    is_renew_ack: Annotated[bool, "2+"] = False
    topics: tuple[FetchTopic, ...] = ()
    forgotten_topics_data: tuple[ForgottenTopic, ...] = ()


class LeaderIdAndEpoch(NamedTuple):
    """The value of ``PartitionData.current_leader``."""

    leader_id: Int32 = 0
    leader_epoch: Int32 = 0


class AcquiredRecords(NamedTuple):
    """One of ``PartitionData.acquired_records``."""

    first_offset: Int64 = 0
    last_offset: Int64 = 0
    delivery_count: Int16 = 0


class PartitionData(NamedTuple):
    """One of ``ShareFetchableTopicResponse.partitions``."""

    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    acknowledge_error_code: Int16 = 0
    acknowledge_error_message: str | None = None
    current_leader: LeaderIdAndEpoch = LeaderIdAndEpoch()
    records: Records = b""
    acquired_records: tuple[AcquiredRecords, ...] = ()


class ShareFetchableTopicResponse(NamedTuple):
    """One of ``ShareFetchResponse.responses``."""

    topic_id: Uuid = NO_UUID
    partitions: tuple[PartitionData, ...] = ()


class NodeEndpoint(NamedTuple):
    """One of ``ShareFetchResponse.node_endpoints``."""

    node_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    rack: str | None = None


class ShareFetchResponse(NamedTuple):
    """A response of the ShareFetch API."""

    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    acquisition_lock_timeout_ms: Int32 = 0
    responses: tuple[ShareFetchableTopicResponse, ...] = ()
    node_endpoints: tuple[NodeEndpoint, ...] = ()
