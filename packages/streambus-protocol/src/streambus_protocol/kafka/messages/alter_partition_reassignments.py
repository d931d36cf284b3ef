"""Kafka's AlterPartitionReassignments API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32


class ReassignablePartition(NamedTuple):
    """One of ``ReassignableTopic.partitions``."""

    partition_index: Int32 = 0
    replicas: tuple[Int32, ...] | None = None


class ReassignableTopic(NamedTuple):
    """One of ``AlterPartitionReassignmentsRequest.topics``."""

    name: str = ""
    partitions: tuple[ReassignablePartition, ...] = ()


class AlterPartitionReassignmentsRequest(NamedTuple):
    """A request of the AlterPartitionReassignments API."""

    timeout_ms: Int32 = 60000
    allow_replication_factor_change: Annotated[bool, "1+"] = True
    topics: tuple[ReassignableTopic, ...] = ()


class ReassignablePartitionResponse(NamedTuple):
    """One of ``ReassignableTopicResponse.partitions``."""

    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = ""


class ReassignableTopicResponse(NamedTuple):
    """One of ``AlterPartitionReassignmentsResponse.responses``."""

    name: str = ""
    partitions: tuple[ReassignablePartitionResponse, ...] = ()


class AlterPartitionReassignmentsResponse(NamedTuple):
    """A response of the AlterPartitionReassignments API."""

    throttle_time_ms: Int32 = 0
    allow_replication_factor_change: Annotated[bool, "1+ ignorable"] = True
    error_code: Int16 = 0
    error_message: str | None = ""
    responses: tuple[ReassignableTopicResponse, ...] = ()
