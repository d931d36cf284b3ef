"""Kafka's LeaveGroup API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32


class MemberIdentity(NamedTuple):
    """One of ``LeaveGroupRequest.members``."""

    member_id: str = ""
    group_instance_id: str | None = None
    reason: Annotated[str | None, "5+ ignorable"] = None


class LeaveGroupRequest(NamedTuple):
    """A request of the LeaveGroup API."""

    group_id: str = ""
    member_id: Annotated[str, "0-2"] = ""
    members: Annotated[tuple[MemberIdentity, ...], "3+"] = ()


class MemberResponse(NamedTuple):
    """One of ``LeaveGroupResponse.members``."""

    member_id: str = ""
    group_instance_id: str | None = ""
    error_code: Int16 = 0


class LeaveGroupResponse(NamedTuple):
    """A response of the LeaveGroup API."""

    throttle_time_ms: Annotated[Int32, "1+ ignorable"] = 0
    error_code: Int16 = 0
    members: Annotated[tuple[MemberResponse, ...], "3+"] = ()
