"""Kafka's SyncGroup API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32


class SyncGroupRequestAssignment(NamedTuple):
    """One of ``SyncGroupRequest.assignments``."""

    member_id: str = ""
    assignment: bytes = b""


class SyncGroupRequest(NamedTuple):
    """A request of the SyncGroup API."""

    group_id: str = ""
    generation_id: Int32 = 0
    member_id: str = ""
    group_instance_id: Annotated[str | None, "3+"] = None
    protocol_type: Annotated[str | None, "5+ ignorable"] = None
    protocol_name: Annotated[str | None, "5+ ignorable"] = None
    assignments: tuple[SyncGroupRequestAssignment, ...] = ()


class SyncGroupResponse(NamedTuple):
    """A response of the SyncGroup API."""

    throttle_time_ms: Annotated[Int32, "1+ ignorable"] = 0
    error_code: Int16 = 0
    protocol_type: Annotated[str | None, "5+ ignorable"] = None
    protocol_name: Annotated[str | None, "5+ ignorable"] = None
    assignment: bytes = b""
