"""Kafka's Heartbeat API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32


class HeartbeatRequest(NamedTuple):
    """A request of the Heartbeat API."""

    group_id: str = ""
    generation_id: Int32 = 0
    member_id: str = ""
    group_instance_id: Annotated[str | None, "3+"] = None


class HeartbeatResponse(NamedTuple):
    """A response of the Heartbeat API."""

    throttle_time_ms: Annotated[Int32, "1+ ignorable"] = 0
    error_code: Int16 = 0
