"""Access checks for each topic, group or broker that a Kafka client's request names.

A native request is refused as a whole. Kafka reports a result for each item. If a producer writes
to two topics but is authorized for only one, that write succeeds and the other gets an error.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_broker.kafka.settings import SCOPES
from streambus_broker.kafka.topic_ids import UNKNOWN, names_by_id
from streambus_broker.requests.authorizer import CLUSTER, Resource
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Sequence

    from streambus_broker.errors import RefusedError
    from streambus_broker.partitions.node import Node

    Find = Callable[[Any, Node], Resource]


class ItemFields(NamedTuple):
    """The fields of an API's messages that hold separately authorized items.

    Attributes:
        asked: The name of the request field that lists the items.
        answered: The name of the response field that lists one result per request item.
        resource: Returns the resource that an item of the request names.
    """

    asked: str
    answered: str
    resource: Find


class DeniedItems(NamedTuple):
    """The items of a request, such as topics or groups, that failed authorization.

    Attributes:
        request: The request with only the refused parts.
        error: The error of the first refused part.
        places: For each part of the original request, whether it was refused.
        answered: The field of the response that holds an item for each part.
    """

    request: Any
    error: RefusedError
    places: tuple[bool, ...]
    answered: str

    def merge(self, response: Any, refusals: Any) -> Any:
        """Merge the results of the allowed and the refused parts, in request order.

        In a paginated response, the refused parts are appended to each page.
        """
        served, others = getattr(response, self.answered), getattr(refusals, self.answered)
        merged = (*served, *others)
        if len(merged) == len(self.places):
            allowed, refused = iter(served), iter(others)
            merged = tuple(next(refused if each else allowed) for each in self.places)
        return response._replace(**{self.answered: merged})


def split_by_authorization(
    items: Sequence[ItemFields],
    request: Any,
    node: Node,
    authorize: Callable[[Resource], RefusedError | None],
) -> tuple[Any, DeniedItems | None]:
    """Split a request's items, such as topics, into authorized and unauthorized items.

    Args:
        items: The fields that may list the items; the first non-empty one is used.
        request: Kafka's request.
        node: This broker, used to resolve topic ids to names.
        authorize: Returns the authorization error for a resource, or None if access is allowed.

    Raises:
        RefusedError: Every part of the request is refused.
    """
    parts = next((each for each in items if getattr(request, each.asked)), None)
    if parts is None:
        return request, None
    requested: Sequence[Any] = getattr(request, parts.asked)
    errors = [authorize(parts.resource(each, node)) for each in requested]
    denied = tuple(each is not None for each in errors)
    first = next((each for each in errors if each is not None), None)
    if first is None:
        return request, None
    if all(denied):
        raise first

    def half(refused: bool) -> Any:
        chosen = (
            each
            for each, is_refused in zip(requested, denied, strict=True)
            if is_refused is refused
        )
        return request._replace(**{parts.asked: tuple(chosen)})

    return half(False), DeniedItems(half(True), first, denied, parts.answered)


def topic_of(item: Any, _: Node) -> Resource:
    """The topic in an item's ``topic`` or ``name`` field."""
    name = item.topic if hasattr(item, "topic") else item.name
    return Resource("topic", name)


def topic_by_name_or_id(item: Any, node: Node) -> Resource:
    """Return the topic resource for an item's name or id; an unknown id matches no topic."""
    return Resource("topic", item.name or names_by_id(node).get(item.topic_id, UNKNOWN))


def config_resource(item: Any, _: Node) -> Resource:
    """Return the resource to authorize: the topic or the group, otherwise the cluster."""
    scope = SCOPES.get(item.resource_type, "")
    return Resource(scope, item.resource_name) if scope in ("topic", "group") else CLUSTER


def topic_by_name(item: str, _: Node) -> Resource:
    """The topic of an item that is only a name."""
    return Resource("topic", item)


def group_of(item: Any, _: Node) -> Resource:
    """The group of an item that is a name, or has a ``group_id``."""
    return Resource("group", item if isinstance(item, str) else item.group_id)


def requested_offsets(request: Any) -> list[Hashable]:
    """List an OffsetFetch request's entries, to detect duplicates.

    A group is one entry if all its offsets are requested. Otherwise each of its requested
    partitions is an entry.
    """
    groups = request.groups or (request,)  # before version 8, a request names one group
    whole: list[Hashable] = [group.group_id for group in groups if group.topics is None]
    return whole + [
        (group.group_id, topic.name, number)
        for group in groups
        for topic in group.topics or ()
        if topic.name  # all unknown ids have the empty name
        for number in topic.partition_indexes
    ]
