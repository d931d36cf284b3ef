"""Kafka's ElectLeaders API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int8, Int16, Int32


class TopicPartitions(NamedTuple):
    """One of ``ElectLeadersRequest.topic_partitions``."""

    topic: str = ""
    partitions: tuple[Int32, ...] = ()


class ElectLeadersRequest(NamedTuple):
    """A request of the ElectLeaders API."""

    election_type: Annotated[Int8, "1+"] = 0
    topic_partitions: tuple[TopicPartitions, ...] | None = ()
    timeout_ms: Int32 = 60000


class PartitionResult(NamedTuple):
    """One of ``ReplicaElectionResult.partition_result``."""

    partition_id: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = ""


class ReplicaElectionResult(NamedTuple):
    """One of ``ElectLeadersResponse.replica_election_results``."""

    topic: str = ""
    partition_result: tuple[PartitionResult, ...] = ()


class ElectLeadersResponse(NamedTuple):
    """A response of the ElectLeaders API."""

    throttle_time_ms: Int32 = 0
    error_code: Annotated[Int16, "1+"] = 0
    replica_election_results: tuple[ReplicaElectionResult, ...] = ()
