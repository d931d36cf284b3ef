"""Kafka's changeable settings of topics, brokers and groups: types, ranges and defaults. Pure.

A setting is one of four kinds:

- It has a native equivalent, and is stored as that.
- It affects only Kafka's clients, or depends on other settings. It is stored as text, which the
  Kafka listener reads.
- It tunes something that clients cannot observe, such as Kafka's segment files or thread pools. It
  is validated and stored as text under `Definition.text_key`, and has no effect.
- It enables a feature that StreamBus lacks. Only its default is accepted.

Source: the settings that Apache Kafka 4.4 describes.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from decimal import Decimal
from enum import IntEnum

from streambus_protocol.kafka.errors import KafkaSettingError

__all__ = ["DEFINITIONS", "TOPIC_DEFINITIONS", "ConfigType", "Definition", "split_list"]

INT32_MAX, INT64_MAX = 2**31 - 1, 2**63 - 1
_INTEGER = re.compile(r"[+-]?[0-9]{1,30}")
_DECIMAL = re.compile(r"[+-]?([0-9]{1,30}(\.[0-9]{0,30})?|\.[0-9]{1,30})([eE][+-]?[0-9]{1,3})?")
_LONG_MAX = str(INT64_MAX)


class ConfigType(IntEnum):
    """The data type of a setting, as reported to Kafka clients (KIP-569)."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    SHORT = 4
    LONG = 5
    DOUBLE = 6
    LIST = 7


_BOOLEAN, _STRING, _INT, _, _LONG, _DOUBLE, _LIST = ConfigType


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class Definition:
    """One of Kafka's settings.

    Attributes:
        name: Kafka's name.
        type: Its data type.
        default: The value that is described while it is unset.
        minimum: The smallest number; None for the limit of the type.
        maximum: The largest number; None for the limit of the type.
        choices: The allowed values or list items; empty if all are allowed.
        native: The name of the native equivalent, if there is one.
        values: Kafka's value → the native value, where they differ.
        synonym: The broker setting that holds the default, if there is one.
        missing: The missing feature that any value but the default would need.
        effect: What the setting does, if the Kafka listener reads its text.
    """

    name: str
    type: ConfigType
    default: str
    minimum: int | None = None
    maximum: int | None = None
    choices: tuple[str, ...] = ()
    native: str = ""
    values: dict[str, str] = field(default_factory=dict)
    synonym: str = ""
    missing: str = ""
    effect: str = ""

    @property
    def text_key(self) -> str:
        """The key under which Kafka's text of a value is stored."""
        return f"kafka.{self.name}"

    def parse(self, text: str) -> str:
        """Validate a value, and return it as Kafka describes it.

        Raises:
            KafkaSettingError: The value is invalid, or needs a missing feature.
        """
        items, choices = [text.strip()], self.choices
        if self.type is _LIST:
            items = split_list(text)
        elif self.type is _BOOLEAN:
            items, choices = [items[0].lower()], ("true", "false")
        elif self.type is not _STRING:
            items = [self._parse_number(items[0])]
        if choices and not set(items) <= set(choices):
            remedy = f"choose from {', '.join(choices)}"
            raise KafkaSettingError(self.name, text[:100], "is not a known choice", remedy)
        value = ",".join(items)
        if self.type is _STRING and self.native and self.default and not value:
            raise KafkaSettingError(
                self.name, value, "is empty", "delete it to restore the default"
            )
        if self.missing and value != self.default:
            problem = f"is not supported: StreamBus has no {self.missing}"
            raise KafkaSettingError(self.name, value[:100], problem, f"use {self.default!r}")
        return value

    def _parse_number(self, text: str) -> str:
        largest = INT32_MAX if self.type is _INT else INT64_MAX
        low = -largest - 1 if self.minimum is None else self.minimum
        high = largest if self.maximum is None else self.maximum
        if not (_DECIMAL if self.type is _DOUBLE else _INTEGER).fullmatch(text):
            problem = f"is not a number of type {self.type.name}"
        elif not low <= Decimal(text) <= high:
            problem = "is out of range"
        else:
            return _java_double(float(text)) if self.type is _DOUBLE else str(int(text))
        raise KafkaSettingError(self.name, text[:100], problem, f"use {low} to {high}")

    def to_native(self, value: str) -> str:
        """Translate a parsed value into the text of the native setting."""
        if self.type is _LIST and self.choices:
            value = ",".join(sorted(split_list(value)))
        elif self.type is _LONG and value.startswith("-"):
            value = "-1"
        return self.values.get(value, value)

    def to_kafka(self, native: str) -> str:
        """Translate the text of the native setting."""
        return next((kafka for kafka, each in self.values.items() if each == native), native)


def split_list(text: str) -> list[str]:
    """Split a list as Kafka does, ignoring duplicates and the spaces around items."""
    return list(dict.fromkeys(item.strip() for item in text.split(","))) if text.strip() else []


def _java_double(number: float) -> str:
    if number == 0 or 1e-3 <= abs(number) < 1e7:
        return repr(number)
    mantissa, _, exponent = f"{Decimal(repr(number)).normalize():E}".partition("E")
    return f"{mantissa}{'' if '.' in mantissa else '.0'}E{int(exponent)}"


def _table(*definitions: Definition) -> dict[str, Definition]:
    return {each.name: each for each in definitions}


_D = Definition
_NO_LIMIT = {_LONG_MAX: "-1"}
_ARRAY_MAX = INT32_MAX - 8

TOPIC_DEFINITIONS = _table(
    _D("cleanup.policy", _LIST, "delete", choices=("compact", "delete"), native="cleanup_policy",
       values={"": "none"}, synonym="log.cleanup.policy"),
    _D("compression.gzip.level", _INT, "-1", choices=("-1", *"123456789"),
       synonym="compression.gzip.level"),
    _D("compression.lz4.level", _INT, "9", 1, 17, synonym="compression.lz4.level"),
    _D("compression.type", _STRING, "producer",
       choices=("uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"),
       native="compression", values={"uncompressed": "none"}, synonym="compression.type"),
    _D("compression.zstd.level", _INT, "3", -131_072, 22, synonym="compression.zstd.level"),
    _D("delete.retention.ms", _LONG, "86400000", 0, native="delete_retention_ms",
       synonym="log.cleaner.delete.retention.ms"),
    _D("errors.deadletterqueue.group.enable", _BOOLEAN, "false"),
    _D("file.delete.delay.ms", _LONG, "60000", 0, synonym="log.segment.delete.delay.ms"),
    _D("flush.messages", _LONG, _LONG_MAX, 1, native="flush_messages", values=_NO_LIMIT,
       synonym="log.flush.interval.messages"),
    _D("flush.ms", _LONG, _LONG_MAX, 0, native="flush_ms", values=_NO_LIMIT,
       synonym="log.flush.interval.ms"),
    _D("follower.replication.throttled.replicas", _LIST, "", native="follower_throttled_replicas"),
    _D("index.interval.bytes", _INT, "4096", 0, synonym="log.index.interval.bytes"),
    _D("leader.replication.throttled.replicas", _LIST, "", native="leader_throttled_replicas"),
    _D("local.retention.bytes", _LONG, "-2", -2, synonym="log.local.retention.bytes",
       effect="`local_retention_bytes`, while `remote.storage.enable` is true"),
    _D("local.retention.ms", _LONG, "-2", -2, synonym="log.local.retention.ms",
       effect="`local_retention_ms`, while `remote.storage.enable` is true"),
    _D("max.compaction.lag.ms", _LONG, _LONG_MAX, 1, native="max_compaction_lag_ms",
       values=_NO_LIMIT, synonym="log.cleaner.max.compaction.lag.ms"),
    _D("max.decompressed.message.bytes", _INT, str(_ARRAY_MAX), 1, _ARRAY_MAX,
       native="decompressed_bytes_max", values={str(_ARRAY_MAX): "-1"},
       synonym="max.decompressed.message.bytes"),
    _D("max.message.bytes", _INT, "1048588", 0, native="max_message_bytes",
       synonym="message.max.bytes"),
    _D("message.timestamp.after.max.ms", _LONG, "3600000", 0, native="timestamp_after_ms_max",
       values=_NO_LIMIT, synonym="log.message.timestamp.after.max.ms"),
    _D("message.timestamp.before.max.ms", _LONG, _LONG_MAX, 0, native="timestamp_before_ms_max",
       values=_NO_LIMIT, synonym="log.message.timestamp.before.max.ms"),
    _D("message.timestamp.type", _STRING, "CreateTime", choices=("CreateTime", "LogAppendTime"),
       native="message_timestamp_type", synonym="log.message.timestamp.type",
       values={"CreateTime": "create_time", "LogAppendTime": "append_time"}),
    _D("min.cleanable.dirty.ratio", _DOUBLE, "0.5", 0, 1, native="min_cleanable_dirty_ratio",
       synonym="log.cleaner.min.cleanable.ratio"),
    _D("min.compaction.lag.ms", _LONG, "0", 0, native="min_compaction_lag_ms",
       synonym="log.cleaner.min.compaction.lag.ms"),
    _D("min.insync.replicas", _INT, "1", 1, native="min_insync_replicas",
       synonym="min.insync.replicas"),
    _D("preallocate", _BOOLEAN, "false", synonym="log.preallocate"),
    _D("remote.copy.lag.bytes", _LONG, "-1", -1, synonym="log.remote.copy.lag.bytes"),
    _D("remote.copy.lag.ms", _LONG, "0", -1, synonym="log.remote.copy.lag.ms"),
    _D("remote.log.copy.disable", _BOOLEAN, "false", effect="suspends `local.retention.*`"),
    _D("remote.log.delete.on.disable", _BOOLEAN, "false",
       effect="`remote.storage.enable=false` then deletes the remote records"),
    _D("remote.storage.enable", _BOOLEAN, "false",
       effect="applies `local.retention.*`; needs `streambus tier start`"),
    _D("retention.bytes", _LONG, "-1", native="retention_bytes", synonym="log.retention.bytes"),
    _D("retention.ms", _LONG, "604800000", -1, native="retention_ms", synonym="log.retention.ms"),
    _D("segment.bytes", _INT, "1073741824", 1024**2, synonym="log.segment.bytes"),
    _D("segment.index.bytes", _INT, "10485760", 4, synonym="log.index.size.max.bytes"),
    _D("segment.jitter.ms", _LONG, "0", 0, synonym="log.roll.jitter.ms"),
    _D("segment.ms", _LONG, "604800000", 1, native="segment_ms", values=_NO_LIMIT,
       synonym="log.roll.ms"),
    _D("unclean.leader.election.enable", _BOOLEAN, "false", native="unclean_leader_election",
       synonym="unclean.leader.election.enable"),
)  # fmt: skip
KAFKA_3_DEFINITIONS = _table(
    _D("message.downconversion.enable", _BOOLEAN, "true"),
    _D("message.format.version", _STRING, "3.0-IV1"),
    _D("message.timestamp.difference.max.ms", _LONG, _LONG_MAX, 0,
       missing="such limit, only message.timestamp.before.max.ms and .after.max.ms"),
)  # fmt: skip
"""Topic settings that Kafka 4 has removed. They are described only where they are set."""

BROKER_DEFINITIONS = _table(
    _D("background.threads", _INT, "10", 1),
    _D("follower.replication.throttled.rate", _LONG, _LONG_MAX, 0,
       native="follower_throttle_bytes_per_s", values=_NO_LIMIT),
    _D("leader.replication.throttled.rate", _LONG, _LONG_MAX, 0,
       native="leader_throttle_bytes_per_s", values=_NO_LIMIT),
    _D("log.cleaner.backoff.ms", _LONG, "15000", 0,
       effect="if set, the interval between compaction checks; at least one second"),
    _D("log.cleaner.dedupe.buffer.size", _LONG, "134217728"),
    _D("log.cleaner.io.buffer.load.factor", _DOUBLE, "0.9"),
    _D("log.cleaner.io.buffer.size", _INT, "524288", 0),
    _D("log.cleaner.threads", _INT, "1", 1),
    _D("num.io.threads", _INT, "8", 1),
    _D("num.network.threads", _INT, "3", 1),
    _D("num.recovery.threads.per.data.dir", _INT, "2", 1),
    _D("num.replica.fetchers", _INT, "1", 1),
    _D("replica.alter.log.dirs.io.max.bytes.per.second", _LONG, _LONG_MAX, 0),
)  # fmt: skip
"""The changeable broker settings, apart from the synonyms of topic settings."""

GROUP_DEFINITIONS = _table(
    _D("consumer.assignment.interval.ms", _INT, "0", 0, 15_000, native="assignment_interval_ms",
       synonym="group.consumer.assignment.interval.ms"),
    _D("consumer.heartbeat.interval.ms", _INT, "1000", 100, 15_000,
       native="heartbeat_interval_ms", synonym="group.consumer.heartbeat.interval.ms"),
    _D("consumer.session.timeout.ms", _INT, "45000", 6_000, 1_800_000, native="session_timeout_ms",
       synonym="group.consumer.session.timeout.ms"),
    _D("errors.deadletterqueue.copy.record.enable", _BOOLEAN, "false", native="dead_letter_copy"),
    _D("errors.deadletterqueue.topic.name", _STRING, "", native="dead_letter_topic"),
    _D("share.assignment.interval.ms", _INT, "1000", 0, 15_000,
       synonym="group.share.assignment.interval.ms"),
    _D("share.auto.offset.reset", _STRING, "latest", native="auto_offset_reset"),
    _D("share.delivery.count.limit", _INT, "5", 2, 10, native="attempts_max",
       synonym="group.share.delivery.count.limit"),
    _D("share.heartbeat.interval.ms", _INT, "1000", 5_000, 15_000,
       synonym="group.share.heartbeat.interval.ms",
       effect="the heartbeat interval of Kafka's share consumers"),
    _D("share.isolation.level", _STRING, "read_uncommitted",
       choices=("read_committed", "read_uncommitted"), native="isolation_level"),
    _D("share.partition.max.record.locks", _INT, "2000", 100, 4_000, native="locks_max",
       synonym="group.share.partition.max.record.locks"),
    _D("share.record.lock.duration.ms", _INT, "30000", 100, 86_400_000, native="lock_duration_ms",
       synonym="group.share.record.lock.duration.ms"),
    _D("share.renew.acknowledge.enable", _BOOLEAN, "true",
       effect="whether Kafka's share consumers may renew locks"),
    _D("share.session.timeout.ms", _INT, "45000", 45_000, 60_000,
       synonym="group.share.session.timeout.ms",
       effect="the session timeout of Kafka's share consumers"),
)  # fmt: skip
"""Times with a native equivalent have its range: in Kafka, the operator chooses their bounds."""

DEFINITIONS = {
    "topic": TOPIC_DEFINITIONS | KAFKA_3_DEFINITIONS,
    "broker": BROKER_DEFINITIONS,
    "group": GROUP_DEFINITIONS,
}
"""The definitions for each kind of resource."""
