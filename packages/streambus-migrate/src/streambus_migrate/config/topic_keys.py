"""The conversion of Kafka's topic settings.

Names, ranges and native equivalents come from `streambus_protocol.kafka.settings`, with which the
broker validates the same settings. This module adds the explanations.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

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

if TYPE_CHECKING:
    from collections.abc import Mapping

CODECS = ("none", "zstd", "lz4", "snappy", "gzip")
INT64_MAX = 2**63 - 1

ENGINE_FILES = "the storage engine chooses its own files and indexes"
CLEANING = "compaction starts automatically at a dirty ratio of 1/7, and needs no buffers"
START_TIERING = "tiered storage is set on the running cluster: `streambus tier start URL`"
NO_TIER_PLUGINS = "tiered storage is built in, and needs no plugins or thread pools"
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
    ("remote.storage.", "remote.log.copy."): "only topics with a local retention are tiered",
    ("remote.log.delete.",): "it applies only at the moment when tiering is disabled",
    ("remote.copy.",): "a segment is uploaded once it is full",
}
"""Explanations by prefixes of names."""
_ONLY_DEFAULT: dict[tuple[str, ...], str] = {
    ("local.",): "set local_retention_ms or local_retention_bytes on the topics",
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


def _local_retention_rows(values: Mapping[str, str]) -> Rows:
    """Kafka applies the local limits only while it copies to remote storage (KIP-950)."""
    enabled = {key for key, value in values.items() if value.lower() == "true"}
    is_tiered = "remote.storage.enable" in enabled and "remote.log.copy.disable" not in enabled
    for key in ("local.retention.ms", "local.retention.bytes"):
        if is_tiered and values.get(key) not in ("-1", "-2"):
            convert = partial(native_value, DEFINITIONS["topic"][key])
            yield from maps_to(key, key.replace(".", "_"), convert, START_TIERING)
        else:
            yield from not_needed("it sets no local limit for this topic in Kafka either", key)


def _explanation(reasons: dict[tuple[str, ...], str], name: str) -> str:
    return next((reason for starts, reason in reasons.items() if name.startswith(starts)), "")


TOPIC = Table(
    kind="topic",
    targets={"min_insync_replicas": REPLICA_COUNT},
    families={},
    dependent=lambda values: table(_local_retention_rows(values)),
    rules=table(*(definition_rows(each, name) for name, each in DEFINITIONS["topic"].items())),
)
