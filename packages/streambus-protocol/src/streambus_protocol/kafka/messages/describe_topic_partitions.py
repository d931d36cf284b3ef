"""Kafka's DescribeTopicPartitions API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import NO_UUID, Int16, Int32, Uuid


class TopicRequest(NamedTuple):
    """One of ``DescribeTopicPartitionsRequest.topics``."""

    name: str = ""


class Cursor(NamedTuple):
    """The value of ``DescribeTopicPartitionsRequest.cursor``."""

    topic_name: str = ""
    partition_index: Int32 = 0


class DescribeTopicPartitionsRequest(NamedTuple):
    """A request of the DescribeTopicPartitions API."""

    topics: tuple[TopicRequest, ...] = ()
    response_partition_limit: Int32 = 2000
    cursor: Cursor | None = None


class DescribeTopicPartitionsResponsePartition(NamedTuple):
    """One of ``DescribeTopicPartitionsResponseTopic.partitions``."""

    error_code: Int16 = 0
    partition_index: Int32 = 0
    leader_id: Int32 = 0
    leader_epoch: Int32 = -1
    replica_nodes: tuple[Int32, ...] = ()
    isr_nodes: tuple[Int32, ...] = ()
    eligible_leader_replicas: tuple[Int32, ...] | None = None
    last_known_elr: tuple[Int32, ...] | None = None
    offline_replicas: tuple[Int32, ...] = ()


class DescribeTopicPartitionsResponseTopic(NamedTuple):
    """One of ``DescribeTopicPartitionsResponse.topics``."""

    error_code: Int16 = 0
    name: str | None = ""
    topic_id: Uuid = NO_UUID
    is_internal: bool = False
    partitions: tuple[DescribeTopicPartitionsResponsePartition, ...] = ()
    topic_authorized_operations: Int32 = -2147483648


class DescribeTopicPartitionsResponse(NamedTuple):
    """A response of the DescribeTopicPartitions API."""

    throttle_time_ms: Int32 = 0
    topics: tuple[DescribeTopicPartitionsResponseTopic, ...] = ()
    next_cursor: Cursor | None = None
