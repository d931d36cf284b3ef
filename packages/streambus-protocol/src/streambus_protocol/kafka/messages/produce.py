"""Kafka's Produce API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import NO_UUID, Int16, Int32, Int64, Records, Uuid


class PartitionProduceData(NamedTuple):
    """One of ``TopicProduceData.partition_data``."""

    partition_index: Int32 = 0
    records: Records | None = b""


class TopicProduceData(NamedTuple):
    """One of ``ProduceRequest.topic_data``."""

    name: Annotated[str, "3-12 ignorable"] = ""
    topic_id: Annotated[Uuid, "13+ ignorable"] = NO_UUID
    partition_data: tuple[PartitionProduceData, ...] = ()


class ProduceRequest(NamedTuple):
    """A request of the Produce API."""

    transactional_id: str | None = None
    acks: Int16 = 0
    timeout_ms: Int32 = 0
    topic_data: tuple[TopicProduceData, ...] = ()


class BatchIndexAndErrorMessage(NamedTuple):
    """One of ``PartitionProduceResponse.record_errors``."""

    batch_index: Int32 = 0
    batch_index_error_message: str | None = None


class LeaderIdAndEpoch(NamedTuple):
    """The value of ``PartitionProduceResponse.current_leader``."""

    leader_id: Int32 = -1
    leader_epoch: Int32 = -1


class PartitionProduceResponse(NamedTuple):
    """One of ``TopicProduceResponse.partition_responses``."""

    partition_index: Int32 = 0
    error_code: Int16 = 0
    base_offset: Int64 = 0
    log_append_time_ms: Int64 = -1
    log_start_offset: Annotated[Int64, "5+ ignorable"] = -1
    record_errors: Annotated[tuple[BatchIndexAndErrorMessage, ...], "8+ ignorable"] = ()
    error_message: Annotated[str | None, "8+ ignorable"] = None
    current_leader: Annotated[LeaderIdAndEpoch, "10+ tag 0"] = LeaderIdAndEpoch()


class TopicProduceResponse(NamedTuple):
    """One of ``ProduceResponse.responses``."""

    name: Annotated[str, "3-12 ignorable"] = ""
    topic_id: Annotated[Uuid, "13+ ignorable"] = NO_UUID
    partition_responses: tuple[PartitionProduceResponse, ...] = ()


class NodeEndpoint(NamedTuple):
    """One of ``ProduceResponse.node_endpoints``."""

    node_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    rack: str | None = None


class ProduceResponse(NamedTuple):
    """A response of the Produce API."""

    responses: tuple[TopicProduceResponse, ...] = ()
    throttle_time_ms: Int32 = 0
    node_endpoints: Annotated[tuple[NodeEndpoint, ...], "10+ tag 0"] = ()
