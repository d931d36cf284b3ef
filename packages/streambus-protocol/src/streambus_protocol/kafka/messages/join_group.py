"""Kafka's JoinGroup API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32


class JoinGroupRequestProtocol(NamedTuple):
    """One of ``JoinGroupRequest.protocols``."""

    name: str = ""
    metadata: bytes = b""


class JoinGroupRequest(NamedTuple):
    """A request of the JoinGroup API."""

    group_id: str = ""
    session_timeout_ms: Int32 = 0
    rebalance_timeout_ms: Annotated[Int32, "1+ ignorable"] = -1
    member_id: str = ""
    group_instance_id: Annotated[str | None, "5+"] = None
    protocol_type: str = ""
    protocols: tuple[JoinGroupRequestProtocol, ...] = ()
    reason: Annotated[str | None, "8+ ignorable"] = None


class JoinGroupResponseMember(NamedTuple):
    """One of ``JoinGroupResponse.members``."""

    member_id: str = ""
    group_instance_id: Annotated[str | None, "5+ ignorable"] = None
    metadata: bytes = b""


class JoinGroupResponse(NamedTuple):
    """A response of the JoinGroup API."""

    throttle_time_ms: Annotated[Int32, "2+ ignorable"] = 0
    error_code: Int16 = 0
    generation_id: Int32 = -1
    protocol_type: Annotated[str | None, "7+ ignorable"] = None
    protocol_name: Annotated[str | None, "null 7+"] = ""
    leader: str = ""
    skip_assignment: Annotated[bool, "9+"] = False
    member_id: str = ""
    members: tuple[JoinGroupResponseMember, ...] = ()
