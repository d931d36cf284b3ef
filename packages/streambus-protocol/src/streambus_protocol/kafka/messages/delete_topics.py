"""Kafka's DeleteTopics API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import NO_UUID, Int16, Int32, Uuid


class DeleteTopicState(NamedTuple):
    """One of ``DeleteTopicsRequest.topics``."""

    name: str | None = None
    topic_id: Uuid = NO_UUID


class DeleteTopicsRequest(NamedTuple):
    """A request of the DeleteTopics API."""

    topics: Annotated[tuple[DeleteTopicState, ...], "6+"] = ()
    topic_names: Annotated[tuple[str, ...], "1-5 ignorable"] = ()
    timeout_ms: Int32 = 0


class DeletableTopicResult(NamedTuple):
    """One of ``DeleteTopicsResponse.responses``."""

    name: Annotated[str | None, "null 6+"] = ""
    topic_id: Annotated[Uuid, "6+ ignorable"] = NO_UUID
    error_code: Int16 = 0
    error_message: Annotated[str | None, "5+ ignorable"] = None


class DeleteTopicsResponse(NamedTuple):
    """A response of the DeleteTopics API."""

    throttle_time_ms: Int32 = 0
    responses: tuple[DeletableTopicResult, ...] = ()
