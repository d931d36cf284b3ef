"""Kafka's Fetch API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import NO_UUID, Int8, Int16, Int32, Int64, Records, Uuid


class ReplicaState(NamedTuple):
    """The value of ``FetchRequest.replica_state``."""

    replica_id: Int32 = -1
    replica_epoch: Int64 = -1


class FetchPartition(NamedTuple):
    """One of ``FetchTopic.partitions``."""

    partition: Int32 = 0
    current_leader_epoch: Annotated[Int32, "9+ ignorable"] = -1
    fetch_offset: Int64 = 0
    last_fetched_epoch: Annotated[Int32, "12+"] = -1
    log_start_offset: Annotated[Int64, "5+ ignorable"] = -1
    partition_max_bytes: Int32 = 0
    replica_directory_id: Annotated[Uuid, "17+ tag 0 ignorable"] = NO_UUID
    high_watermark: Annotated[Int64, "18+ tag 1 ignorable"] = 9223372036854775807


class FetchTopic(NamedTuple):
    """One of ``FetchRequest.topics``."""

    topic: Annotated[str, "4-12 ignorable"] = ""
    topic_id: Annotated[Uuid, "13+ ignorable"] = NO_UUID
    partitions: tuple[FetchPartition, ...] = ()


class ForgottenTopic(NamedTuple):
    """One of ``FetchRequest.forgotten_topics_data``."""

    topic: Annotated[str, "7-12 ignorable"] = ""
    topic_id: Annotated[Uuid, "13+ ignorable"] = NO_UUID
    partitions: tuple[Int32, ...] = ()


class FetchRequest(NamedTuple):
    """A request of the Fetch API."""

    cluster_id: Annotated[str | None, "12+ tag 0 ignorable"] = None
    replica_id: Annotated[Int32, "4-14"] = -1
    replica_state: Annotated[ReplicaState, "15+ tag 1"] = ReplicaState()
    max_wait_ms: Int32 = 0
    min_bytes: Int32 = 0
    max_bytes: Int32 = 2147483647
    isolation_level: Int8 = 0
    session_id: Annotated[Int32, "7+ ignorable"] = 0
    session_epoch: Annotated[Int32, "7+ ignorable"] = -1
    topics: tuple[FetchTopic, ...] = ()
    forgotten_topics_data: Annotated[tuple[ForgottenTopic, ...], "7+"] = ()
    rack_id: Annotated[str, "11+ ignorable"] = ""


class EpochEndOffset(NamedTuple):
    """The value of ``PartitionData.diverging_epoch``."""

    epoch: Int32 = -1
    end_offset: Int64 = -1


class LeaderIdAndEpoch(NamedTuple):
    """The value of ``PartitionData.current_leader``."""

    leader_id: Int32 = -1
    leader_epoch: Int32 = -1


class SnapshotId(NamedTuple):
    """The value of ``PartitionData.snapshot_id``."""

    end_offset: Int64 = -1
    epoch: Int32 = -1


class AbortedTransaction(NamedTuple):
    """One of ``PartitionData.aborted_transactions``."""

    producer_id: Int64 = 0
    first_offset: Int64 = 0


class PartitionData(NamedTuple):
    """One of ``FetchableTopicResponse.partitions``."""

    partition_index: Int32 = 0
    error_code: Int16 = 0
    high_watermark: Int64 = 0
    last_stable_offset: Int64 = -1
    log_start_offset: Annotated[Int64, "5+ ignorable"] = -1
    diverging_epoch: Annotated[EpochEndOffset, "12+ tag 0"] = EpochEndOffset()
    current_leader: Annotated[LeaderIdAndEpoch, "12+ tag 1"] = LeaderIdAndEpoch()
    snapshot_id: Annotated[SnapshotId, "12+ tag 2"] = SnapshotId()
    aborted_transactions: tuple[AbortedTransaction, ...] | None = ()
    preferred_read_replica: Annotated[Int32, "11+"] = -1
    records: Records | None = b""


class FetchableTopicResponse(NamedTuple):
    """One of ``FetchResponse.responses``."""

    topic: Annotated[str, "4-12 ignorable"] = ""
    topic_id: Annotated[Uuid, "13+ ignorable"] = NO_UUID
    partitions: tuple[PartitionData, ...] = ()


class NodeEndpoint(NamedTuple):
    """One of ``FetchResponse.node_endpoints``."""

    node_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    rack: str | None = None


class FetchResponse(NamedTuple):
    """A response of the Fetch API."""

    throttle_time_ms: Int32 = 0
    error_code: Annotated[Int16, "7+ ignorable"] = 0
    session_id: Annotated[Int32, "7+"] = 0
    responses: tuple[FetchableTopicResponse, ...] = ()
    node_endpoints: Annotated[tuple[NodeEndpoint, ...], "16+ tag 0"] = ()
