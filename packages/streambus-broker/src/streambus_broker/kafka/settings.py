"""Translates between Kafka's settings and the values in the metadata. Pure.

Every value reads back as it was set. If the native setting loses Kafka's spelling, such as the
order in ``delete,compact``, that text is stored too. It is used for as long as it means the same as
the native value.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING

from streambus_broker.config.features import Feature
from streambus_broker.config.scoped import BROKER, DEFAULT_PREFIX, GROUP, level_of_scoped_key
from streambus_broker.config.table import KAFKA_PREFIX, format_setting, settings_of
from streambus_broker.config.topics import TopicSettings, is_extended
from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode, NamedTuple
from streambus_protocol.kafka.errors import KafkaSettingError
from streambus_protocol.kafka.settings import (
    DEFINITIONS,
    TOPIC_DEFINITIONS,
    ConfigType,
    Definition,
    split_list,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_broker.controller.scoped_settings import Values

TOPIC = "topic"
SCOPES = {2: TOPIC, 4: BROKER, 32: GROUP}
"""Kafka's resource types that have settings here."""
MIN_IN_SYNC = "min.insync.replicas"
_FORMERLY_IGNORED = ("flush_messages", "flush_ms", "min_cleanable_dirty_ratio", "segment_ms")


class AlterOperation(IntEnum):
    """An operation of IncrementalAlterConfigs."""

    SET = 0
    DELETE = 1
    APPEND = 2
    SUBTRACT = 3


class StoredSetting(NamedTuple):
    """A setting, and the prefix of the keys that it is stored under."""

    definition: Definition
    prefix: str = ""

    def read(self, values: Values) -> str | None:
        """Kafka's text of the stored value; None if it is unset."""
        definition = self.definition
        text = values.get(self.prefix + definition.text_key)
        if not definition.native:
            return None if text is None else str(text)
        if (value := values.get(self.prefix + definition.native, None)) is None:
            return None
        if text is not None and definition.to_native(str(text)) == format_setting(value):
            return str(text)
        return definition.to_kafka(format_setting(value))

    def write(self, text: str | None) -> dict[str, str | None]:
        """The native changes that store a value; None resets the setting.

        Raises:
            KafkaSettingError: The value is invalid.
        """
        definition = self.definition
        text = None if text is None else definition.parse(text)
        changes = {definition.text_key: text}
        if definition.native:
            changes[definition.native] = None if text is None else definition.to_native(text)
            if text is not None and definition.to_kafka(definition.to_native(text)) == text:
                changes[definition.text_key] = None
        return {self.prefix + key: value for key, value in changes.items()}


CHANGEABLE = {
    scope: {name: StoredSetting(each) for name, each in table.items()}
    for scope, table in DEFINITIONS.items()
}
"""The settings that clients can change, by scope and Kafka's name."""
CHANGEABLE[BROKER] |= {
    each.synonym: StoredSetting(each, DEFAULT_PREFIX)
    for each in TOPIC_DEFINITIONS.values()
    if each.synonym
}


def apply_operation(
    scope: str, stored: Values, name: str, operation: int, text: str | None
) -> str | None:
    """A setting's value after an operation; None if it is reset.

    Raises:
        RefusedError: The value is missing, or the operation does not apply to the setting.
    """
    if operation == AlterOperation.DELETE:
        return None
    if text is None:
        detail = f"{name!r:.100} needs a value; delete the setting to restore its default"
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
    if operation == AlterOperation.SET:
        return text
    if operation not in (AlterOperation.APPEND, AlterOperation.SUBTRACT):
        raise RefusedError(ErrorCode.INVALID_REQUEST, f"operation {operation} is unknown")
    setting = CHANGEABLE[scope].get(name)
    if setting is None or setting.definition.type is not ConfigType.LIST:
        detail = f"{name!r:.100} can only be set or deleted as a whole"
        raise RefusedError(ErrorCode.INVALID_CONFIG, detail)
    present, named = setting.read(stored), dict.fromkeys(split_list(text) or [""])
    items = split_list(setting.definition.default if present is None else present)
    if operation == AlterOperation.APPEND:
        return ",".join([*items, *named])
    return ",".join(item for item in items if item not in named)


def to_native(
    scope: str, stored: Values, configs: Mapping[str, str | None], level: int
) -> dict[str, str | None]:
    """Translate the changes of a Kafka client.

    Args:
        scope: The kind of resource.
        stored: The resource's present values.
        configs: New values by Kafka's names; None resets a setting.
        level: The cluster's level.

    Raises:
        RefusedError: A setting or its value is invalid or unsupported.
    """
    changes: dict[str, str | None] = {}
    for name, text in configs.items():
        if setting := CHANGEABLE[scope].get(name):
            try:
                changes |= setting.write(text)
            except KafkaSettingError as error:
                raise RefusedError(ErrorCode.INVALID_CONFIG, str(error)) from error
        # MirrorMaker deletes every setting that is unset in its source, which may be a later Kafka.
        # A setting that is deleted by its native name, however, would silently stay in effect.
        elif text is not None or name in settings_of(TopicSettings):
            raise RefusedError(ErrorCode.INVALID_CONFIG, _unknown(scope, name[:100]))
    if scope != TOPIC:  # AlterConfigs also resets the settings that this level cannot have
        known = max(level, Feature.EXTENDED_SETTINGS.level)
        return {
            k: v for k, v in changes.items() if v is not None or level_of_scoped_key(k) <= known
        }
    _check_compaction_lags(stored, changes)
    if level < Feature.EXTENDED_SETTINGS.level:
        return {key: text for key, text in changes.items() if not _was_ignored(key, text)}
    return changes


def _unknown(scope: str, name: str) -> str:
    if scope == BROKER:
        return f"Cannot update these configs dynamically: [{name}]"
    is_missing = scope == GROUP and name.startswith("streams.")
    reason = "; StreamBus has no streams groups" if is_missing else ""
    return f"Unknown {scope} config name: {name}{reason}"  # programs match Kafka's wording


def _check_compaction_lags(stored: Values, changes: Mapping[str, str | None]) -> None:
    keys = ("min_compaction_lag_ms", "max_compaction_lag_ms")
    low, high = (int(changes.get(key, stored.get(key)) or 0) for key in keys)
    if 0 < high < low and changes.keys() & keys:
        detail = f"min.compaction.lag.ms ({low}) exceeds max.compaction.lag.ms ({high})"
        raise RefusedError(ErrorCode.INVALID_CONFIG, detail)


def _was_ignored(key: str, text: str | None) -> bool:
    """Whether earlier releases accept a value without storing it, as an upgrading cluster must."""
    if (key, text) == (KAFKA_PREFIX + "remote.storage.enable", "true"):
        return False
    if key.startswith(KAFKA_PREFIX) or key in _FORMERLY_IGNORED:
        return True
    return is_extended(key) and text == format_setting(settings_of(TopicSettings)[key][1])
