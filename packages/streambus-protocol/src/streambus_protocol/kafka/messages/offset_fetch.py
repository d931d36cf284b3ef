"""Kafka's OffsetFetch API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import NO_UUID, Int16, Int32, Int64, Uuid


class OffsetFetchRequestTopic(NamedTuple):
    """One of ``OffsetFetchRequest.topics``."""

    name: str = ""
    partition_indexes: tuple[Int32, ...] = ()


class OffsetFetchRequestTopics(NamedTuple):
    """One of ``OffsetFetchRequestGroup.topics``."""

    name: Annotated[str, "8-9 ignorable"] = ""
    topic_id: Annotated[Uuid, "10+ ignorable"] = NO_UUID
    partition_indexes: tuple[Int32, ...] = ()


class OffsetFetchRequestGroup(NamedTuple):
    """One of ``OffsetFetchRequest.groups``."""

    group_id: str = ""
    member_id: Annotated[str | None, "9+ ignorable"] = None
    member_epoch: Annotated[Int32, "9+ ignorable"] = -1
    topics: tuple[OffsetFetchRequestTopics, ...] | None = ()


class OffsetFetchRequest(NamedTuple):
    """A request of the OffsetFetch API."""

    group_id: Annotated[str, "1-7"] = ""
    topics: Annotated[tuple[OffsetFetchRequestTopic, ...] | None, "1-7 null 2+"] = ()
    groups: Annotated[tuple[OffsetFetchRequestGroup, ...], "8+"] = ()
    require_stable: Annotated[bool, "7+"] = False


class OffsetFetchResponsePartition(NamedTuple):
    """One of ``OffsetFetchResponseTopic.partitions``."""

    partition_index: Int32 = 0
    committed_offset: Int64 = 0
    committed_leader_epoch: Annotated[Int32, "5+ ignorable"] = -1
    metadata: str | None = ""
    error_code: Int16 = 0


class OffsetFetchResponseTopic(NamedTuple):
    """One of ``OffsetFetchResponse.topics``."""

    name: str = ""
    partitions: tuple[OffsetFetchResponsePartition, ...] = ()


class OffsetFetchResponsePartitions(NamedTuple):
    """One of ``OffsetFetchResponseTopics.partitions``."""

    partition_index: Int32 = 0
    committed_offset: Int64 = 0
    committed_leader_epoch: Int32 = -1
    metadata: str | None = ""
    error_code: Int16 = 0


class OffsetFetchResponseTopics(NamedTuple):
    """One of ``OffsetFetchResponseGroup.topics``."""

    name: Annotated[str, "8-9 ignorable"] = ""
    topic_id: Annotated[Uuid, "10+ ignorable"] = NO_UUID
    partitions: tuple[OffsetFetchResponsePartitions, ...] = ()


class OffsetFetchResponseGroup(NamedTuple):
    """One of ``OffsetFetchResponse.groups``."""

    group_id: str = ""
    topics: tuple[OffsetFetchResponseTopics, ...] = ()
    error_code: Int16 = 0


class OffsetFetchResponse(NamedTuple):
    """A response of the OffsetFetch API."""

    throttle_time_ms: Annotated[Int32, "3+ ignorable"] = 0
    topics: Annotated[tuple[OffsetFetchResponseTopic, ...], "1-7"] = ()
    error_code: Annotated[Int16, "2-7 ignorable"] = 0
    groups: Annotated[tuple[OffsetFetchResponseGroup, ...], "8+"] = ()
