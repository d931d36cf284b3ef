"""Reads a group's members and committed offsets, for consumers and for the admin client."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._arguments import validate_str
from streambus_client._group.requests import request_coordinator
from streambus_client._types import TopicPartition
from streambus_client.errors import GroupNotFoundError, error_for
from streambus_protocol import DescribeGroupsRequest

if TYPE_CHECKING:
    from streambus_client._network.operations import Operation, Session
    from streambus_protocol import GroupDescription


def committed_offsets(
    session: Session, name: str, deadline: float
) -> Operation[dict[TopicPartition, int]]:
    """The committed offsets of a group; empty if it has none, or does not exist yet."""
    try:
        group = yield from fetch_description(session, name, deadline)
    except GroupNotFoundError:
        return {}
    return {
        TopicPartition(each.topic, each.partition): each.offset
        for each in group.partitions
        if each.offset >= 0
    }


def fetch_description(session: Session, name: str, deadline: float) -> Operation[GroupDescription]:
    """Request a group's members and offsets from its coordinator."""
    name = validate_str("name", name)
    request = DescribeGroupsRequest((name,), details=True)
    response = yield from request_coordinator(session, name, request, deadline)
    (group,) = response.groups
    if group.error:
        raise error_for(group.error, f"group {name!r}", group.detail or "")
    described: GroupDescription = group
    return described
