"""Settings of a topic: one typed table with ranges and defaults.

A topic stores only the settings that differ from the cluster's defaults
(``default_<setting>``). So a changed default reaches every topic that does not override it.
"""

from __future__ import annotations

import dataclasses
import math
import re
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Self

from streambus_broker.config.features import Feature
from streambus_broker.config.table import (
    DAY_MS,
    INT32_MAX,
    INT64_MAX,
    KAFKA_PREFIX,
    KIB,
    MIB,
    check_settings,
    parse_setting,
    setting,
    settings_of,
)
from streambus_broker.errors import SettingError
from streambus_protocol import KEY_HASHES

if TYPE_CHECKING:
    from collections.abc import Mapping

MIN_INSYNC_REPLICAS_MAX = 32_767
CLEANUP_POLICIES = ("delete", "compact", "compact,delete", "none")
THROTTLE_SETTINGS = frozenset({"leader_throttled_replicas", "follower_throttled_replicas"})
TIER_SETTINGS = frozenset({"local_retention_ms", "local_retention_bytes"})
KAFKA_TIER_SETTINGS = (
    "kafka.remote.storage.enable",
    "kafka.remote.log.copy.disable",
    "kafka.local.retention.ms",
    "kafka.local.retention.bytes",
)
"""The stored texts from which a Kafka client's change derives `TIER_SETTINGS`."""
UNLINKED_SETTINGS = (
    THROTTLE_SETTINGS | TIER_SETTINGS | {"importing", "imported_from", "schema_validation"}
)
"""A cluster link does not copy these settings."""
SINGLE_TOPIC_SETTINGS = UNLINKED_SETTINGS | {"partitioner", "key_index"}
"""These settings describe a single topic, so brokers have no default for them."""
MOVED_TO = "moved to "
"""The prefix of ``imported_from`` on a topic that has moved to another cluster.

Promoting a cluster link closes the source topic, and writes this prefix and the new address.
"""
MAX_MESSAGE_BYTES_MAX = INT32_MAX
DELAY_MS_MAX = 3650 * DAY_MS
_VALUE_LEVELS: dict[tuple[str, object], int] = {
    (KAFKA_PREFIX + "errors.deadletterqueue.group.enable", "true"): Feature.QUEUES.level,
    (KAFKA_PREFIX + "remote.storage.enable", "true"): Feature.TIERED_STORAGE.level,
}
"""Releases below the level know the setting, but refuse the value."""
_EARLIER_MESSAGE_BYTES_MAX = 15 * MIB
_REPLICAS_CHARACTERS_MAX = 1_000_000


def _check_ratio(text: str) -> str:
    try:
        return "" if 0 <= float(text or 0) <= 1 and len(text) < 40 else "is not between 0 and 1"
    except ValueError:
        return "is not a number"


def _check_replicas(text: str) -> str:
    if text in ("", "*"):
        return ""
    pair = "(?:[0-9]{1,10}:[0-9]{1,10})?"
    is_valid = len(text) <= _REPLICAS_CHARACTERS_MAX and re.fullmatch(f"{pair}(?:,{pair})*+", text)
    return "" if is_valid else "is not a list of replicas"


@lru_cache(maxsize=1024)
def _parse_replicas(text: str) -> frozenset[tuple[int, ...]]:
    return frozenset(tuple(map(int, pair.split(":"))) for pair in text.split(",") if pair)


def lists_replica(text: str, partition: int, broker_id: int) -> bool:
    """Whether the value of one of `THROTTLE_SETTINGS` includes a replica."""
    return text == "*" or (partition, broker_id) in _parse_replicas(text)


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicSettings:
    """The effective settings of one topic, validated on construction.

    Raises:
        ConfigError: A value is out of its range.
    """

    retention_ms: int = setting(
        7 * DAY_MS,
        "age in ms, by record timestamp, after which records may be deleted; the arrival "
        "time is used if the timestamp is missing or in the future",
        minimum=0,
        maximum=INT64_MAX,
        unlimited=True,
    )
    retention_bytes: int = setting(
        -1,
        "maximum bytes retained per partition; the oldest batches are deleted first",
        minimum=0,
        maximum=INT64_MAX,
        unlimited=True,
    )
    local_retention_ms: int = setting(
        -1, "age in ms after which records are kept only in tiered storage",
        minimum=0, maximum=INT64_MAX, unlimited=True, level=7,
    )  # fmt: skip
    local_retention_bytes: int = setting(
        -1, "bytes per partition beyond which the oldest records are kept only in tiered storage",
        minimum=0, maximum=INT64_MAX, unlimited=True, level=7,
    )  # fmt: skip
    max_message_bytes: int = setting(
        MIB,
        "largest record batch in bytes, on the wire (compressed, header included); "
        "no batch may exceed 99 MiB",
        minimum=0,
        maximum=MAX_MESSAGE_BYTES_MAX,
    )
    compression: str = setting(
        "producer",
        "codec at rest; 'producer' keeps each batch as it was sent, any other recompresses",
        choices=("producer", "none", "zstd", "lz4", "snappy", "gzip"),
    )
    message_timestamp_type: str = setting(
        "create_time",
        "source of record timestamps: the producer (create_time) or the broker (append_time)",
        choices=("create_time", "append_time"),
    )
    min_insync_replicas: int = setting(
        -1,
        "replicas that must have a record on disk before acks=all succeeds and consumers "
        "see the record; -1 means a majority, and a value above the replication factor "
        "means all",
        minimum=1,
        maximum=MIN_INSYNC_REPLICAS_MAX,
        unlimited=True,
    )
    cleanup_policy: str = setting(
        "delete",
        "what happens to old records: 'delete' removes them by retention_ms and retention_bytes,"
        " 'compact' keeps the last record of each key, 'compact,delete' does both,"
        " 'none' keeps everything",
        choices=CLEANUP_POLICIES,
    )
    delete_retention_ms: int = setting(
        DAY_MS,
        "time in ms for which a compacted topic keeps tombstones (records without a value)",
        minimum=0,
        maximum=INT64_MAX,
    )
    min_compaction_lag_ms: int = setting(
        0,
        "minimum time in ms before a new record may be compacted",
        minimum=0,
        maximum=INT64_MAX,
    )
    max_compaction_lag_ms: int = setting(
        -1,
        "time in ms after which a record is compacted, however little there is to compact",
        minimum=1,
        maximum=INT64_MAX,
        unlimited=True,
    )
    schema_validation: str = setting(
        "off",
        "schema validation of produced records. 'known': each value must have a "
        "registered schema id; 'subject': that schema must belong to the subject "
        "TOPIC-value, and each key's schema to TOPIC-key if that subject has schemas",
        choices=("off", "known", "subject"),
    )
    partitioner: str = setting(
        "",
        "hash that maps keys to partitions, unless a producer chooses its own: xxhash (used if "
        "this is empty), murmur2 as in Kafka's Java client, or crc32 as in librdkafka",
        choices=("", *KEY_HASHES),
        level=9,
    )
    key_index: bool = setting(
        default=False,
        help="whether clients can look up the latest record of a key; such a topic cannot gain "
        "partitions, change its partitioner or use tiered storage",
        level=10,
    )
    min_cleanable_dirty_ratio: str = setting(
        "",
        "share of a log, from 0 to 1, that must be uncompacted before it is compacted; empty "
        "means 0.13",
        check=_check_ratio,
        level=5,
    )
    segment_ms: int = setting(
        -1, "time in ms after which compaction no longer waits for 16 KiB of new records",
        minimum=1, maximum=INT64_MAX, unlimited=True, level=5,
    )  # fmt: skip
    timestamp_before_ms_max: int = setting(
        -1, "time in ms by which a producer's timestamp may lie in the past",
        minimum=0, maximum=INT64_MAX, unlimited=True, level=5,
    )  # fmt: skip
    timestamp_after_ms_max: int = setting(
        -1,
        "time in ms by which a producer's timestamp may lie in the future; while it is unset, "
        "Kafka producers are limited to one hour",
        minimum=0, maximum=INT64_MAX, unlimited=True, level=5,
    )  # fmt: skip
    decompressed_bytes_max: int = setting(
        -1, "bytes of key, value and headers that one record of a compressed batch may have",
        minimum=1, maximum=INT32_MAX, unlimited=True, level=5,
    )  # fmt: skip
    delay_ms_max: int = setting(
        0,
        "longest delay in ms that a producer may set for queues; setting it to 0 also makes queues "
        "ignore the header streambus.deliver_at",
        minimum=0, maximum=DELAY_MS_MAX, level=6,
    )  # fmt: skip
    flush_messages: int = setting(
        -1, "number of records after which acks=1 also waits for the leader's disk",
        minimum=1, maximum=INT64_MAX, unlimited=True, level=5,
    )  # fmt: skip
    flush_ms: int = setting(
        -1, "longest time in ms before a record is synced; with any limit, the sync begins at once",
        minimum=0, maximum=INT64_MAX, unlimited=True, level=5,
    )  # fmt: skip
    unclean_leader_election: bool = setting(
        default=False,
        help="whether a partition without a leader elects its most complete live replica, even "
        "if that loses acknowledged records",
        level=5,
    )
    leader_throttled_replicas: str = setting(
        "",
        "replicas that leader_throttle_bytes_per_s applies to: PARTITION:BROKER,... or *",
        check=_check_replicas,
        level=5,
    )
    follower_throttled_replicas: str = setting(
        "",
        "replicas that follower_throttle_bytes_per_s applies to: PARTITION:BROKER,... or *",
        check=_check_replicas,
        level=5,
    )

    importing: bool = setting(
        default=False,
        help="whether the topic accepts only imported records, as a copy of another cluster's "
        "topic does; retention and compaction are suspended, and only the source's "
        "deletions apply",
    )
    imported_from: str = setting(
        "",
        "source of the topic's imported records, as named by the importer",
    )

    def __post_init__(self) -> None:
        check_settings(self)

    @property
    def compacts(self) -> bool:
        """Whether only the last record of each key is kept."""
        return "compact" in self.cleanup_policy

    @property
    def is_tiered(self) -> bool:
        """Whether old records move to tiered storage, if the cluster has a store."""
        return self.local_retention_ms != -1 or self.local_retention_bytes != -1

    @property
    def flushes(self) -> bool:
        """Whether records are synced even if no producer asks for it."""
        return self.flush_messages != -1 or self.flush_ms != -1

    @property
    def limits_records(self) -> bool:
        """Whether the timestamps, sizes or delays of single records are limited."""
        before_ms, after_ms = self.timestamp_before_ms_max, self.timestamp_after_ms_max
        return max(before_ms, after_ms, self.decompressed_bytes_max) != -1 or self.delay_ms_max > 0

    @property
    def age_ms_max(self) -> float:
        """The age at which retention deletes records; infinity if it does not apply."""
        applies = "delete" in self.cleanup_policy and self.retention_ms != -1 and not self.importing
        return self.retention_ms if applies else math.inf

    @property
    def moved_to(self) -> str:
        """The address of the cluster to which a link promotion moved the topic; else empty."""
        return self.imported_from.partition(MOVED_TO)[2]

    def overridden(self, overrides: Mapping[str, object]) -> Self:
        """Return these settings with already parsed ``overrides`` on top.

        Raises:
            ConfigError: A value is out of its range.
        """
        native = {key: each for key, each in overrides.items() if not key.startswith(KAFKA_PREFIX)}
        if all(getattr(self, key, self) is each for key, each in native.items()):
            return self
        return dataclasses.replace(self, **native)  # type: ignore[arg-type]  # parsed by key


_LEVELS = {key: spec.level for key, (_, _, spec) in settings_of(TopicSettings).items()}
TOPIC_DEFAULTS = {
    key: default
    for key, (_, default, _) in settings_of(TopicSettings).items()
    if key not in SINGLE_TOPIC_SETTINGS
}
"""The settings whose default a cluster can change, with their built-in values."""
FLAG_DEFAULTS = {key: default for key, default in TOPIC_DEFAULTS.items() if _LEVELS[key] == 1}
"""The defaults that brokers also have a ``default_*`` flag for."""


def is_extended(key: str) -> bool:
    """Whether releases without `Feature.EXTENDED_SETTINGS` do not know a topic setting."""
    return level_of_key(key) >= Feature.EXTENDED_SETTINGS.level


def level_of_key(key: str) -> int:
    """The lowest cluster level at which every broker knows a topic setting."""
    return Feature.EXTENDED_SETTINGS.level if key.startswith(KAFKA_PREFIX) else _LEVELS.get(key, 1)


def level_of_value(key: str, value: int | bool | str) -> int:
    """The lowest cluster level at which every broker accepts a topic setting."""
    if (key, value) in _VALUE_LEVELS:
        return _VALUE_LEVELS[key, value]
    is_basic = restrict_to_level({key: value}, 1) == {key: value}
    return 1 if is_basic else max(Feature.EXTENDED_SETTINGS.level, level_of_key(key))


def restrict_to_level(
    values: Mapping[str, int | bool | str], level: int
) -> dict[str, int | bool | str]:
    """The closest topic settings that a cluster of this level supports."""
    known = {key: value for key, value in values.items() if level_of_key(key) <= max(1, level)}
    known = dict(each for each in known.items() if _VALUE_LEVELS.get(each, level) <= level)
    if level >= Feature.EXTENDED_SETTINGS.level:
        return known
    if isinstance(size_bytes := known.get("max_message_bytes"), int):
        known["max_message_bytes"] = min(max(size_bytes, KIB), _EARLIER_MESSAGE_BYTES_MAX)
    if known.get("cleanup_policy") == "none":
        known |= {"cleanup_policy": "delete", "retention_ms": -1, "retention_bytes": -1}
    return known


def parse_topic_setting(key: str, value: object) -> int | bool | str:
    """Parse one setting of a topic.

    Raises:
        SettingError: The key is unknown, or the value is invalid.
    """
    if not key.startswith(KAFKA_PREFIX):
        is_ratio = key == "min_cleanable_dirty_ratio"  # a number in YAML and TOML
        return parse_setting(TopicSettings, key, str(value) if is_ratio else value)
    from streambus_broker.config.kafka_text import parse_kafka_text

    return parse_kafka_text("topic", key, value)


def parse_topic_settings(
    values: Mapping[str, object],
) -> tuple[dict[str, int | bool | str], list[SettingError]]:
    """Parse a topic's settings; return the valid values, and an error for each invalid one."""
    good, problems = {}, []
    for key, value in values.items():
        try:
            good[key] = parse_topic_setting(key, value)
        except SettingError as problem:
            problems.append(problem)
    return good, problems
