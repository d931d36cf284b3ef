"""Kafka's Metadata API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import NO_UUID, Int16, Int32, Uuid


class MetadataRequestTopic(NamedTuple):
    """One of ``MetadataRequest.topics``."""

    topic_id: Annotated[Uuid, "10+ ignorable"] = NO_UUID
    name: Annotated[str | None, "null 10+"] = ""


class MetadataRequest(NamedTuple):
    """A request of the Metadata API."""

    topics: Annotated[tuple[MetadataRequestTopic, ...] | None, "null 1+"] = ()
    allow_auto_topic_creation: Annotated[bool, "4+"] = True
    include_cluster_authorized_operations: Annotated[bool, "8-10"] = False
    include_topic_authorized_operations: Annotated[bool, "8+"] = False


class MetadataResponseBroker(NamedTuple):
    """One of ``MetadataResponse.brokers``."""

    node_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    rack: Annotated[str | None, "1+ ignorable"] = None


class MetadataResponsePartition(NamedTuple):
    """One of ``MetadataResponseTopic.partitions``."""

    error_code: Int16 = 0
    partition_index: Int32 = 0
    leader_id: Int32 = 0
    leader_epoch: Annotated[Int32, "7+ ignorable"] = -1
    replica_nodes: tuple[Int32, ...] = ()
    isr_nodes: tuple[Int32, ...] = ()
    offline_replicas: Annotated[tuple[Int32, ...], "5+ ignorable"] = ()


class MetadataResponseTopic(NamedTuple):
    """One of ``MetadataResponse.topics``."""

    error_code: Int16 = 0
    name: Annotated[str | None, "null 12+"] = ""
    topic_id: Annotated[Uuid, "10+ ignorable"] = NO_UUID
    is_internal: Annotated[bool, "1+ ignorable"] = False
    partitions: tuple[MetadataResponsePartition, ...] = ()
    topic_authorized_operations: Annotated[Int32, "8+"] = -2147483648


class MetadataResponse(NamedTuple):
    """A response of the Metadata API."""

    throttle_time_ms: Annotated[Int32, "3+ ignorable"] = 0
    brokers: tuple[MetadataResponseBroker, ...] = ()
    cluster_id: Annotated[str | None, "2+ ignorable"] = None
    controller_id: Annotated[Int32, "1+ ignorable"] = -1
    topics: tuple[MetadataResponseTopic, ...] = ()
    cluster_authorized_operations: Annotated[Int32, "8-10"] = -2147483648
    error_code: Annotated[Int16, "13+ ignorable"] = 0
