"""Kafka's ListGroups API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32


class ListGroupsRequest(NamedTuple):
    """A request of the ListGroups API."""

    states_filter: Annotated[tuple[str, ...], "4+"] = ()
    types_filter: Annotated[tuple[str, ...], "5+"] = ()


class ListedGroup(NamedTuple):
    """One of ``ListGroupsResponse.groups``."""

    group_id: str = ""
    protocol_type: str = ""
    group_state: Annotated[str, "4+ ignorable"] = ""
    group_type: Annotated[str, "5+ ignorable"] = ""


class ListGroupsResponse(NamedTuple):
    """A response of the ListGroups API."""

    throttle_time_ms: Annotated[Int32, "1+ ignorable"] = 0
    error_code: Int16 = 0
    groups: tuple[ListedGroup, ...] = ()
