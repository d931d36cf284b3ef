"""Checks a command of the metadata log before it changes the state. Pure.

Any broker can propose any bytes, and every broker replays a committed command at each start. So a
command that a state machine cannot apply has to be refused, by all brokers alike.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from types import UnionType
from typing import TYPE_CHECKING, Any, get_args, get_origin, get_type_hints

from streambus_broker.config.table import HOUR_MS, INT64_MAX
from streambus_broker.config.topics import TopicSettings
from streambus_broker.controller import commands as c
from streambus_broker.controller.commands import CopyTopic
from streambus_broker.controller.schemas import schema_from_row, subject_from_row
from streambus_broker.controller.scoped_settings import check_values
from streambus_broker.controller.settings import check_cluster_settings, check_defaults
from streambus_broker.controller.topic_defaults import filter_topic_settings

if TYPE_CHECKING:
    from streambus_broker.controller.state import MetadataDelta

_PRODUCER_IDS_MAX = 1 << 24  # in one command


def check_command(command: c.Command) -> None:
    """Check the types of a decoded command's fields, and the settings that it carries.

    Raises:
        ValueError, TypeError, ConfigError, SettingError: The command is malformed.
    """
    kind: type = type(command)
    for name, hint in _hints(kind).items():
        if not _matches_type(getattr(command, name), hint):
            raise ValueError(f"{kind.__name__}.{name} is not of type {hint}")
    match command:
        case c.CreateTopic() | c.AlterTopic() if command.overrides:
            TopicSettings().overridden(command.overrides)
        case CopyTopic():
            TopicSettings().overridden(command.settings)
        case c.ReportTopicDefaults():
            TopicSettings().overridden(filter_topic_settings(command.flags))
            check_defaults(command.flags)
            if not 0 <= command.timeout_ms <= HOUR_MS:
                raise ValueError(f"a broker timeout of {command.timeout_ms} ms is out of range")
        case c.SetClusterSettings():
            check_cluster_settings({key: new for key, new in command.settings if new is not None})
        case c.TakeProducerIds() if not 0 <= command.count <= _PRODUCER_IDS_MAX:
            raise ValueError(f"{command.count} producer ids")


def check_changes(changes: MetadataDelta) -> None:
    """Validate the nested records in a command's changes before they are applied.

    Raises:
        Exception: Any error means that the command is malformed.
    """
    if changes.schemas is not None:
        for record in map(schema_from_row, changes.schemas.records):
            if not _matches_type((record.schema_id, record.digest), tuple[int, bytes | str]):
                raise ValueError("a schema's id or digest is malformed")
        for row in changes.schemas.subjects.values():
            if row is not None:
                hash(subject_from_row(row))  # its parts become keys of indexes
    if (restored := changes.restored) is not None:
        type(restored)().load(restored.encode())
        check_cluster_settings(restored.settings)
        for scope, _, values in restored.scoped_settings.rows():
            check_values(scope, values)
        check_defaults(restored.topic_defaults.decided)
        defaults = TopicSettings().overridden(
            filter_topic_settings(restored.topic_defaults.decided)
        )
        for topic in restored.topics.values():
            defaults.overridden(topic.overrides)


@cache
def _hints(kind: type) -> dict[str, Any]:
    return get_type_hints(kind, localns={"Mapping": Mapping})


def _matches_type(value: Any, hint: Any) -> bool:
    """Whether a value decoded by msgpack matches a type hint."""
    if hint is int:
        return isinstance(value, int) and value <= INT64_MAX
    if hint is Any:
        return True
    origin = get_origin(hint)
    if origin is None:
        return isinstance(value, hint)
    parts = get_args(hint)
    if origin is UnionType:
        return any(_matches_type(value, each) for each in parts)
    if origin is tuple and isinstance(value, tuple):
        parts = parts[:1] * len(value) if parts[-1] is ... else parts
        return len(value) == len(parts) and all(map(_matches_type, value, parts))
    return (
        origin in (Mapping, dict)
        and isinstance(value, dict)
        and all(
            _matches_type(key, parts[0]) and _matches_type(each, parts[1])
            for key, each in value.items()
        )
    )
