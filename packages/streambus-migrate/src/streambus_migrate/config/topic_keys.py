"""The conversion of Kafka's topic settings.

Names, ranges and native equivalents come from `streambus_protocol.kafka.settings`, with which the
broker validates the same settings. This module adds the explanations.
"""

from __future__ import annotations

from functools import partial

from streambus_migrate.config.rules import (
    Rows,
    Table,
    Target,
    maps_to,
    not_needed,
    not_supported,
    table,
)
from streambus_migrate.config.values import InvalidValueError, Value
from streambus_protocol.kafka.errors import KafkaSettingError
from streambus_protocol.kafka.settings import DEFINITIONS, ConfigType, Definition

CODECS = ("none", "zstd", "lz4", "snappy", "gzip")
INT64_MAX = 2**63 - 1

ENGINE_FILES = "the storage engine chooses its own files and indexes"
CLEANING = "compaction starts automatically at a dirty ratio of 1/7, and needs no buffers"
NO_TIERING = "this version has no tiered storage"
NO_FLUSH_INTERVAL = "acks=all is acknowledged only after fsync, so no flush interval is needed"
NO_TIMESTAMP_LIMITS = "set timestamp_before_ms_max and timestamp_after_ms_max on the topics"

REPLICA_COUNT = Target(int, 1, 32_767, unlimited=True, default=-1)
"""The only native range that is narrower than Kafka's."""

_NOTES = {
    "retention.bytes": "for each partition, as in Kafka",
    "max.message.bytes": "per batch, as sent on the wire",
    "min.insync.replicas": "the default is a majority of the replicas; Kafka's is 1",
}
_NOT_NEEDED = {
    (
        "segment.bytes",
        "segment.jitter.",
        "segment.index.",
        "index.",
        "file.",
        "preallocate",
    ): ENGINE_FILES,
    (
        "message.format.",
        "message.downconversion.",
    ): "there is one record format, which every client reads",
    ("leader.", "follower."): "these replicas belong to a reassignment among Kafka's brokers",
    ("errors.deadletterqueue.",): "a dead-letter topic needs no setting of its own",
}
"""Explanations by prefixes of names."""
_ONLY_DEFAULT = {
    ("remote.", "local."): NO_TIERING,
    ("compression.",): "compression levels are fixed",
    ("message.timestamp.",): NO_TIMESTAMP_LIMITS,
}


def native_value(definition: Definition, value: str) -> Value:
    """Convert a value as the broker does when a Kafka client sets it."""
    try:
        native = definition.to_native(definition.parse(value))
    except KafkaSettingError as error:
        raise InvalidValueError(f"{error.problem} ({error.remedy})") from error
    if definition.type is ConfigType.BOOLEAN:
        return native == "true"
    return int(native) if definition.type in (ConfigType.INT, ConfigType.LONG) else native


def definition_rows(definition: Definition, key: str, prefix: str = "") -> Rows:
    """The rule for a topic setting, or for the broker's ``key`` that holds its default."""
    name = definition.name
    if definition.native and not name.endswith(".throttled.replicas"):
        convert = partial(native_value, definition)
        return maps_to(key, prefix + definition.native, convert, _NOTES.get(name, ""))
    if reason := _explanation(_NOT_NEEDED, name):
        return not_needed(reason, key)
    reason = _explanation(_ONLY_DEFAULT, name) or "StreamBus has no equivalent"
    return not_supported(reason, key, harmless=[definition.default.lower()])


def _explanation(reasons: dict[tuple[str, ...], str], name: str) -> str:
    return next((reason for starts, reason in reasons.items() if name.startswith(starts)), "")


TOPIC = Table(
    kind="topic",
    targets={"min_insync_replicas": REPLICA_COUNT},
    families={},
    rules=table(*(definition_rows(each, name) for name, each in DEFINITIONS["topic"].items())),
)
