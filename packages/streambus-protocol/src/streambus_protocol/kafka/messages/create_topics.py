"""Kafka's CreateTopics API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import NO_UUID, Int8, Int16, Int32, Uuid


class CreatableReplicaAssignment(NamedTuple):
    """One of ``CreatableTopic.assignments``."""

    partition_index: Int32 = 0
    broker_ids: tuple[Int32, ...] = ()


class CreatableTopicConfig(NamedTuple):
    """One of ``CreatableTopic.configs``."""

    name: str = ""
    value: str | None = ""


class CreatableTopic(NamedTuple):
    """One of ``CreateTopicsRequest.topics``."""

    name: str = ""
    num_partitions: Int32 = 0
    replication_factor: Int16 = 0
    assignments: tuple[CreatableReplicaAssignment, ...] = ()
    configs: tuple[CreatableTopicConfig, ...] = ()


class CreateTopicsRequest(NamedTuple):
    """A request of the CreateTopics API."""

    topics: tuple[CreatableTopic, ...] = ()
    timeout_ms: Int32 = 60000
    validate_only: bool = False


class CreatableTopicConfigs(NamedTuple):
    """One of ``CreatableTopicResult.configs``."""

    name: str = ""
    value: str | None = ""
    read_only: bool = False
    config_source: Int8 = -1
    is_sensitive: bool = False


class CreatableTopicResult(NamedTuple):
    """One of ``CreateTopicsResponse.topics``."""

    name: str = ""
    topic_id: Annotated[Uuid, "7+ ignorable"] = NO_UUID
    error_code: Int16 = 0
    error_message: str | None = ""
    topic_config_error_code: Annotated[Int16, "5+ tag 0 ignorable"] = 0
    num_partitions: Annotated[Int32, "5+ ignorable"] = -1
    replication_factor: Annotated[Int16, "5+ ignorable"] = -1
    configs: Annotated[tuple[CreatableTopicConfigs, ...] | None, "5+ ignorable"] = ()


class CreateTopicsResponse(NamedTuple):
    """A response of the CreateTopics API."""

    throttle_time_ms: Int32 = 0
    topics: tuple[CreatableTopicResult, ...] = ()
