"""Topic settings under Kafka's names. Pure.

Settings of Kafka that shape files which StreamBus does not have are taken and have no effect, so
that programs which always send them work. A setting that would change what consumers see is refused
unless StreamBus has it, too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable


class ConfigType:
    """How Kafka's clients read a value (KIP-569)."""

    INT, STRING, LONG, LIST = 3, 2, 5, 7


class _Setting(NamedTuple):
    """A setting that both have: StreamBus's name, Kafka's type, values with other names."""

    name: str
    type: int
    values: dict[str, str]


SHARED = {
    "cleanup.policy": _Setting(
        "cleanup_policy", ConfigType.LIST, {"delete,compact": "compact,delete"}
    ),
    "compression.type": _Setting("compression", ConfigType.STRING, {"uncompressed": "none"}),
    "delete.retention.ms": _Setting("delete_retention_ms", ConfigType.LONG, {}),
    "max.compaction.lag.ms": _Setting(
        "max_compaction_lag_ms", ConfigType.LONG, {str(2**63 - 1): "-1"}
    ),
    "max.message.bytes": _Setting("max_message_bytes", ConfigType.INT, {}),
    "message.timestamp.type": _Setting(
        "message_timestamp_type",
        ConfigType.STRING,
        {"CreateTime": "create_time", "LogAppendTime": "append_time"},
    ),
    "min.compaction.lag.ms": _Setting("min_compaction_lag_ms", ConfigType.LONG, {}),
    "min.insync.replicas": _Setting("min_insync_replicas", ConfigType.INT, {}),
    "retention.bytes": _Setting("retention_bytes", ConfigType.LONG, {}),
    "retention.ms": _Setting("retention_ms", ConfigType.LONG, {}),
}
_KAFKA_NAMES = {setting.name: name for name, setting in SHARED.items()}
_WITHOUT_EFFECT = frozenset(
    {
        *("compression.gzip.level", "compression.lz4.level", "compression.zstd.level"),
        *("file.delete.delay.ms", "flush.messages", "flush.ms"),
        *("index.interval.bytes", "message.downconversion.enable"),
        *("message.format.version", "message.timestamp.after.max.ms"),
        *("message.timestamp.before.max.ms", "message.timestamp.difference.max.ms"),
        *("min.cleanable.dirty.ratio", "preallocate", "segment.bytes"),
        *("segment.index.bytes", "segment.jitter.ms", "segment.ms"),
        "unclean.leader.election.enable",
    }
)


class KafkaSetting(NamedTuple):
    """A setting as Kafka's clients see it."""

    name: str
    value: str
    type: int


def to_native(configs: Iterable[tuple[str, str | None]]) -> dict[str, str | None]:
    """Translate what a Kafka client sets; None resets a setting.

    Raises:
        RefusedError: A setting is unknown here.
    """
    found: dict[str, str | None] = {}
    for name, value in configs:
        setting = SHARED.get(name)
        if setting is not None:
            found[setting.name] = value if value is None else setting.values.get(value, value)
        elif name not in _WITHOUT_EFFECT:
            known = ", ".join(SHARED)
            raise RefusedError(
                ErrorCode.INVALID_CONFIG, f"setting {name!r} is not supported; these are: {known}"
            )
    return found


def to_kafka(name: str, value: str) -> KafkaSetting | None:
    """Translate a setting in force; None where Kafka has none like it."""
    kafka_name = _KAFKA_NAMES.get(name)
    if kafka_name is None:
        return None
    setting = SHARED[kafka_name]
    back = {native: kafka for kafka, native in setting.values.items()}
    return KafkaSetting(kafka_name, back.get(value, value), setting.type)
