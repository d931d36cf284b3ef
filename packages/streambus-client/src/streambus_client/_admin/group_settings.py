"""The operation that changes a group's settings, and points out those that cannot take effect.

Settings may precede their group and their dead letter topic, so most findings are only warnings.
The checks are skipped where the caller may not look, or a broker does not respond in time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._admin.queue_definition import DEFAULTS
from streambus_client._admin.reassignments import alter_group_settings
from streambus_client._admin.settings import format_config_changes
from streambus_client._arguments import validate_str
from streambus_client._group.description import fetch_description
from streambus_client._network.operations import partition_count
from streambus_client.errors import (
    ClientError,
    GroupNotFoundError,
    InvalidArgumentError,
    TopicNotFoundError,
)
from streambus_protocol import SHARE_KIND

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_client._admin.reassignments import ClusterSetting
    from streambus_client._network.operations import Operation, Session

_CHECK_S_MAX = 3.0


def configure_group(
    session: Session, name: str, settings: Mapping[str, object | None] | None, deadline: float
) -> Operation[tuple[ClusterSetting, ...]]:
    """Like ``alter_group_settings``, with the checks unless ``settings`` is None."""
    name, warnings = validate_str("name", name), []
    if settings is not None:
        changes = format_config_changes(settings, "settings")
        until_s = min(session.clock() + _CHECK_S_MAX, (session.clock() + deadline) / 2)
        warnings.append((yield from _check_group(session, name, changes, until_s)))
        if target := changes.get("dead_letter_topic"):
            warnings.append((yield from _check_target(session, target, until_s)))
    found = yield from alter_group_settings(session, name, settings, deadline)
    for warning in filter(None, warnings):
        session.warn(warning)
    return found


def _check_group(
    session: Session, name: str, changes: Mapping[str, str | None], deadline: float
) -> Operation[str | None]:
    try:
        group = yield from fetch_description(session, name, deadline)
    except GroupNotFoundError:
        return f"group {name!r} does not exist; its settings apply once a consumer creates it"
    except ClientError:
        return None
    if group.kind != SHARE_KIND:
        keys = ", ".join(key for key in DEFAULTS if changes.get(key))
        return keys and f"group {name!r} is a consumer group, not a queue, and ignores {keys}"
    read = {each.topic for each in group.partitions}.union(*(each.topics for each in group.members))
    if (target := changes.get("dead_letter_topic")) in read:
        problem = f"is {target!r}, which the queue reads: failed records would return forever"
        raise InvalidArgumentError("dead_letter_topic", problem)
    return None


def _check_target(session: Session, topic: str, deadline: float) -> Operation[str | None]:
    session.cluster.invalidate(topic)
    session.cluster.prefer_controller()  # another broker may not know a new topic yet
    try:
        yield from partition_count(session, topic, deadline)
    except TopicNotFoundError:
        return (
            f"dead letter topic {topic!r} does not exist; failed records stay unfinished until"
            f" `streambus topic create {topic}`"
        )
    except ClientError:
        return None
    return None
