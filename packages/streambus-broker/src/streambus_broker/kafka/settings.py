"""Topic settings under Kafka's names. Pure.

Kafka's settings fall into three groups. `SHARED` ones are translated. `FIXED` ones control a
feature that StreamBus lacks, so only the value that turns the feature off is accepted. Those
`IGNORED` change nothing that producers or consumers see, so any value is accepted. Only
shared settings are stored; deleting any other one therefore succeeds and changes nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.config.table import INT64_MAX, settings_of
from streambus_broker.config.topics import TopicSettings
from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable


class ConfigType:
    """The data type of a setting, as reported to Kafka clients (KIP-569)."""

    INT, STRING, LONG, LIST = 3, 2, 5, 7


class _Setting(NamedTuple):
    """A setting that both systems support: its StreamBus name, Kafka type and value mapping."""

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
        "max_compaction_lag_ms", ConfigType.LONG, {str(INT64_MAX): "-1"}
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


class _Fixed(NamedTuple):
    """A setting with one supported value, and the reason why others are refused."""

    value: str
    reason: str


_NO_TIMESTAMP_LIMIT = _Fixed(
    str(INT64_MAX),
    "StreamBus does not reject records by their timestamps (with"
    " message.timestamp.type=LogAppendTime, retention does not depend on the producer's clock)",
)
_NO_THROTTLED_REPLICAS = _Fixed(
    "", "replication_throttle_bytes_per_s applies to all replicas that are out of sync"
)
FIXED = {
    "errors.deadletterqueue.group.enable": _Fixed("false", "StreamBus has no share groups"),
    "follower.replication.throttled.replicas": _NO_THROTTLED_REPLICAS,
    "leader.replication.throttled.replicas": _NO_THROTTLED_REPLICAS,
    "message.timestamp.after.max.ms": _NO_TIMESTAMP_LIMIT,
    "message.timestamp.before.max.ms": _NO_TIMESTAMP_LIMIT,
    "message.timestamp.difference.max.ms": _NO_TIMESTAMP_LIMIT,
    "remote.storage.enable": _Fixed("false", "StreamBus has no tiered storage"),
    "unclean.leader.election.enable": _Fixed(
        "false", "an unclean leader election happens only when an operator requests it"
    ),
}
IGNORED = frozenset(
    {
        # These tune how Kafka writes and cleans its files.
        *("compression.gzip.level", "compression.lz4.level", "compression.zstd.level"),
        *("file.delete.delay.ms", "flush.messages", "flush.ms"),
        *("index.interval.bytes", "message.downconversion.enable", "message.format.version"),
        *("min.cleanable.dirty.ratio", "preallocate", "segment.bytes"),
        *("segment.index.bytes", "segment.jitter.ms", "segment.ms"),
        # Kafka ignores these too while remote.storage.enable is false.
        *("local.retention.bytes", "local.retention.ms"),
        *("remote.copy.lag.bytes", "remote.copy.lag.ms"),
        *("remote.log.copy.disable", "remote.log.delete.on.disable"),
    }
)


class KafkaSetting(NamedTuple):
    """A setting as Kafka clients see it."""

    name: str
    value: str
    type: int


def to_native(configs: Iterable[tuple[str, str | None]]) -> dict[str, str | None]:
    """Translate a Kafka client's settings; None resets a setting.

    Raises:
        RefusedError: A setting or its value is not supported.
    """
    found: dict[str, str | None] = {}
    for name, value in configs:
        setting = SHARED.get(name)
        if setting is not None:
            found[setting.name] = None if value is None else _native_value(setting, value)
        elif problem := _problem(name, value):
            raise RefusedError(ErrorCode.INVALID_CONFIG, problem)
    return found


def _native_value(setting: _Setting, value: str) -> str:
    """Translate a value. As in Kafka, spaces around it and around a list's items are ignored."""
    if setting.type == ConfigType.LIST:
        return ",".join(sorted({item.strip() for item in value.split(",")}))
    return setting.values.get(value.strip(), value.strip())


def _problem(name: str, value: str | None) -> str | None:
    """Explain why a Kafka setting without a StreamBus equivalent cannot be set or deleted.

    Returns None if the change is accepted.
    """
    # Accept the deletion of any name: MirrorMaker deletes every setting that is unset in its
    # source. Native StreamBus names are the exception, because such a setting would silently stay
    # in effect.
    if name in IGNORED or (value is None and name not in settings_of(TopicSettings)):
        return None
    fixed = FIXED.get(name)
    if fixed is None or value is None:
        return f"setting {name!r} is not supported; supported settings: {', '.join(SHARED)}"
    if value.strip().lower() == fixed.value:
        return None
    return (
        f"{name}={value!r:.40} is not supported: {fixed.reason};"
        f" leave it unset or set it to {fixed.value!r}"
    )


def to_kafka(name: str, value: str) -> KafkaSetting | None:
    """Translate an effective setting; None if Kafka has no equivalent."""
    kafka_name = _KAFKA_NAMES.get(name)
    if kafka_name is None:
        return None
    setting = SHARED[kafka_name]
    back = {native: kafka for kafka, native in setting.values.items()}
    return KafkaSetting(kafka_name, back.get(value, value), setting.type)
