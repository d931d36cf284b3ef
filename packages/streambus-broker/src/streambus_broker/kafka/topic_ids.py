"""Resolves topic ids, which replace topic names in newer request versions (KIP-516).

A topic that was created again under an old name has another id. So a client that asks by the old id
learns that the topic is gone. A client that used the name would silently continue with the new
topic.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_broker.partitions.node import Node

NO_ID = bytes(16)
UNKNOWN = ""
"""The topic name for an unknown id."""


class TopicIds(NamedTuple):
    """How a request's ``topics`` use ids.

    Attributes:
        version_from: The first version with topic ids.
        name: The field of a topic that holds its name.
        per_group: Whether each of the request's ``groups`` has its own topics.
    """

    version_from: int
    name: str
    per_group: bool = False


_NAME_CACHE: WeakKeyDictionary[Node, tuple[int, dict[bytes, str]]] = WeakKeyDictionary()


def names_by_id(node: Node) -> Mapping[bytes, str]:
    """The name of each topic by its id. Rebuilt whenever the metadata has changed."""
    index = node.state.index
    known = _NAME_CACHE.get(node)
    if known is None or known[0] != index:
        names = {topic.topic_id: topic.name for topic in node.state.topics.values()}
        known = _NAME_CACHE[node] = (index, names)
    return known[1]


def resolve_topic_ids(node: Node, where: TopicIds | None, version: int, request: Any) -> Any:
    """Fill in the names of topics that a request gives by id; `UNKNOWN` for unknown ids.

    Args:
        node: This broker.
        where: How the API uses topic ids; None if it has none to resolve.
        version: The request's version.
        request: Kafka's request.
    """
    if where is None or version < where.version_from:
        return request
    if where.per_group:
        groups = (
            group if group.topics is None else _fill_names(node, group, where)
            for group in request.groups
        )
        return request._replace(groups=tuple(groups))
    return _fill_names(node, request, where)


def _fill_names(node: Node, holder: Any, where: TopicIds) -> Any:
    names = names_by_id(node)
    topics = (
        topic._replace(**{where.name: names.get(bytes(topic.topic_id), UNKNOWN)})
        for topic in holder.topics
    )
    return holder._replace(topics=tuple(topics))
