"""Kafka's AlterShareGroupOffsets API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import NO_UUID, Int16, Int32, Int64, Uuid


class AlterShareGroupOffsetsRequestPartition(NamedTuple):
    """One of ``AlterShareGroupOffsetsRequestTopic.partitions``."""

    partition_index: Int32 = 0
    start_offset: Int64 = 0


class AlterShareGroupOffsetsRequestTopic(NamedTuple):
    """One of ``AlterShareGroupOffsetsRequest.topics``."""

    topic_name: str = ""
    partitions: tuple[AlterShareGroupOffsetsRequestPartition, ...] = ()


class AlterShareGroupOffsetsRequest(NamedTuple):
    """A request of the AlterShareGroupOffsets API."""

    group_id: str = ""
    topics: tuple[AlterShareGroupOffsetsRequestTopic, ...] = ()


class AlterShareGroupOffsetsResponsePartition(NamedTuple):
    """One of ``AlterShareGroupOffsetsResponseTopic.partitions``."""

    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None


class AlterShareGroupOffsetsResponseTopic(NamedTuple):
    """One of ``AlterShareGroupOffsetsResponse.responses``."""

    topic_name: str = ""
    topic_id: Uuid = NO_UUID
    partitions: tuple[AlterShareGroupOffsetsResponsePartition, ...] = ()


class AlterShareGroupOffsetsResponse(NamedTuple):
    """A response of the AlterShareGroupOffsets API."""

    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    responses: tuple[AlterShareGroupOffsetsResponseTopic, ...] = ()
