"""Kafka's CreatePartitions API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32


class CreatePartitionsAssignment(NamedTuple):
    """One of ``CreatePartitionsTopic.assignments``."""

    broker_ids: tuple[Int32, ...] = ()


class CreatePartitionsTopic(NamedTuple):
    """One of ``CreatePartitionsRequest.topics``."""

    name: str = ""
    partition_count: Int32 = 0
    assignments: tuple[CreatePartitionsAssignment, ...] | None = ()


class CreatePartitionsRequest(NamedTuple):
    """A request of the CreatePartitions API."""

    topics: tuple[CreatePartitionsTopic, ...] = ()
    timeout_ms: Int32 = 0
    validate_only: bool = False


class CreatePartitionsTopicResult(NamedTuple):
    """One of ``CreatePartitionsResponse.results``."""

    name: str = ""
    error_code: Int16 = 0
    error_message: str | None = None


class CreatePartitionsResponse(NamedTuple):
    """A response of the CreatePartitions API."""

    throttle_time_ms: Int32 = 0
    results: tuple[CreatePartitionsTopicResult, ...] = ()
