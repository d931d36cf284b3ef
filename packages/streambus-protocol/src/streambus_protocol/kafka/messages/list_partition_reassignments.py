"""Kafka's ListPartitionReassignments API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32


class ListPartitionReassignmentsTopics(NamedTuple):
    """One of ``ListPartitionReassignmentsRequest.topics``."""

    name: str = ""
    partition_indexes: tuple[Int32, ...] = ()


class ListPartitionReassignmentsRequest(NamedTuple):
    """A request of the ListPartitionReassignments API."""

    timeout_ms: Int32 = 60000
    topics: tuple[ListPartitionReassignmentsTopics, ...] | None = None


class OngoingPartitionReassignment(NamedTuple):
    """One of ``OngoingTopicReassignment.partitions``."""

    partition_index: Int32 = 0
    replicas: tuple[Int32, ...] = ()
    adding_replicas: tuple[Int32, ...] = ()
    removing_replicas: tuple[Int32, ...] = ()


class OngoingTopicReassignment(NamedTuple):
    """One of ``ListPartitionReassignmentsResponse.topics``."""

    name: str = ""
    partitions: tuple[OngoingPartitionReassignment, ...] = ()


class ListPartitionReassignmentsResponse(NamedTuple):
    """A response of the ListPartitionReassignments API."""

    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = ""
    topics: tuple[OngoingTopicReassignment, ...] = ()
