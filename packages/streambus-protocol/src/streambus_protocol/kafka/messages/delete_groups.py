"""Kafka's DeleteGroups API, written by ``tools/kafka_messages.py``."""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.kafka._types import Int16, Int32


class DeleteGroupsRequest(NamedTuple):
    """A request of the DeleteGroups API."""

    groups_names: tuple[str, ...] = ()


class DeletableGroupResult(NamedTuple):
    """One of ``DeleteGroupsResponse.results``."""

    group_id: str = ""
    error_code: Int16 = 0
    error_message: Annotated[str | None, "3+ ignorable"] = None


class DeleteGroupsResponse(NamedTuple):
    """A response of the DeleteGroups API."""

    throttle_time_ms: Int32 = 0
    results: tuple[DeletableGroupResult, ...] = ()
