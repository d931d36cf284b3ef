"""Kafka's ShareGroupHeartbeat API, written by ``tools/kafka_messages.py``."""

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import NO_UUID, Int16, Int32, Uuid


class ShareGroupHeartbeatRequest(NamedTuple):
    """A request of the ShareGroupHeartbeat API."""

    group_id: str = ""
    member_id: str = ""
    member_epoch: Int32 = 0
    rack_id: str | None = None
    subscribed_topic_names: tuple[str, ...] | None = None


class TopicPartitions(NamedTuple):
    """One of ``Assignment.topic_partitions``."""

    topic_id: Uuid = NO_UUID
    partitions: tuple[Int32, ...] = ()


class Assignment(NamedTuple):
    """The value of ``ShareGroupHeartbeatResponse.assignment``."""

    topic_partitions: tuple[TopicPartitions, ...] = ()


class ShareGroupHeartbeatResponse(NamedTuple):
    """A response of the ShareGroupHeartbeat API."""

    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    member_id: str | None = None
    member_epoch: Int32 = 0
    heartbeat_interval_ms: Int32 = 0
    assignment: Assignment | None = None
