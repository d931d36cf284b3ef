"""Kafka's DescribeProducers API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32, Int64


class TopicRequest(NamedTuple):
    """One of ``DescribeProducersRequest.topics``."""

    name: str = ""
    partition_indexes: tuple[Int32, ...] = ()


class DescribeProducersRequest(NamedTuple):
    """A request of the DescribeProducers API."""

    topics: tuple[TopicRequest, ...] = ()


class ProducerState(NamedTuple):
    """One of ``PartitionResponse.active_producers``."""

    producer_id: Int64 = 0
    producer_epoch: Int32 = 0
    last_sequence: Int32 = -1
    last_timestamp: Int64 = -1
    coordinator_epoch: Int32 = 0
    current_txn_start_offset: Int64 = -1


class PartitionResponse(NamedTuple):
    """One of ``TopicResponse.partitions``."""

    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    active_producers: tuple[ProducerState, ...] = ()


class TopicResponse(NamedTuple):
    """One of ``DescribeProducersResponse.topics``."""

    name: str = ""
    partitions: tuple[PartitionResponse, ...] = ()


class DescribeProducersResponse(NamedTuple):
    """A response of the DescribeProducers API."""

    throttle_time_ms: Int32 = 0
    topics: tuple[TopicResponse, ...] = ()
