"""Kafka's OffsetDelete API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32


class OffsetDeleteRequestPartition(NamedTuple):
    """One of ``OffsetDeleteRequestTopic.partitions``."""

    partition_index: Int32 = 0


class OffsetDeleteRequestTopic(NamedTuple):
    """One of ``OffsetDeleteRequest.topics``."""

    name: str = ""
    partitions: tuple[OffsetDeleteRequestPartition, ...] = ()


class OffsetDeleteRequest(NamedTuple):
    """A request of the OffsetDelete API."""

    group_id: str = ""
    topics: tuple[OffsetDeleteRequestTopic, ...] = ()


class OffsetDeleteResponsePartition(NamedTuple):
    """One of ``OffsetDeleteResponseTopic.partitions``."""

    partition_index: Int32 = 0
    error_code: Int16 = 0


class OffsetDeleteResponseTopic(NamedTuple):
    """One of ``OffsetDeleteResponse.topics``."""

    name: str = ""
    partitions: tuple[OffsetDeleteResponsePartition, ...] = ()


class OffsetDeleteResponse(NamedTuple):
    """A response of the OffsetDelete API."""

    error_code: Int16 = 0
    throttle_time_ms: Int32 = 0
    topics: tuple[OffsetDeleteResponseTopic, ...] = ()
