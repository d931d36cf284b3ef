"""Kafka's DescribeGroups API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32


class DescribeGroupsRequest(NamedTuple):
    """A request of the DescribeGroups API."""

    groups: tuple[str, ...] = ()
    include_authorized_operations: Annotated[bool, "3+"] = False


class DescribedGroupMember(NamedTuple):
    """One of ``DescribedGroup.members``."""

    member_id: str = ""
    group_instance_id: Annotated[str | None, "4+ ignorable"] = None
    client_id: str = ""
    client_host: str = ""
    member_metadata: bytes = b""
    member_assignment: bytes = b""


class DescribedGroup(NamedTuple):
    """One of ``DescribeGroupsResponse.groups``."""

    error_code: Int16 = 0
    error_message: Annotated[str | None, "6+"] = None
    group_id: str = ""
    group_state: str = ""
    protocol_type: str = ""
    protocol_data: str = ""
    members: tuple[DescribedGroupMember, ...] = ()
    authorized_operations: Annotated[Int32, "3+"] = -2147483648


class DescribeGroupsResponse(NamedTuple):
    """A response of the DescribeGroups API."""

    throttle_time_ms: Annotated[Int32, "1+ ignorable"] = 0
    groups: tuple[DescribedGroup, ...] = ()
