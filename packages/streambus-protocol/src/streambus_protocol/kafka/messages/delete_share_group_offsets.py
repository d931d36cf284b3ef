"""Kafka's DeleteShareGroupOffsets API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import NO_UUID, Int16, Int32, Uuid


class DeleteShareGroupOffsetsRequestTopic(NamedTuple):
    """One of ``DeleteShareGroupOffsetsRequest.topics``."""

    topic_name: str = ""


class DeleteShareGroupOffsetsRequest(NamedTuple):
    """A request of the DeleteShareGroupOffsets API."""

    group_id: str = ""
    topics: tuple[DeleteShareGroupOffsetsRequestTopic, ...] = ()


class DeleteShareGroupOffsetsResponseTopic(NamedTuple):
    """One of ``DeleteShareGroupOffsetsResponse.responses``."""

    topic_name: str = ""
    topic_id: Uuid = NO_UUID
    error_code: Int16 = 0
    error_message: str | None = None


class DeleteShareGroupOffsetsResponse(NamedTuple):
    """A response of the DeleteShareGroupOffsets API."""

    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    responses: tuple[DeleteShareGroupOffsetsResponseTopic, ...] = ()
