"""The conversion of Kafka's topic settings.

Source: org.apache.kafka.common.config.TopicConfig and QuotaConfig, Kafka 3.9; names that Kafka has
since removed are kept, because files in use still hold them.
"""

from __future__ import annotations

from contextlib import suppress

from streambus_migrate.config.rules import (
    Table,
    Target,
    maps_to,
    not_needed,
    not_supported,
    table,
)
from streambus_migrate.config.values import (
    InvalidValueError,
    boolean,
    integer,
    items,
)

CODECS = ("none", "zstd", "lz4", "snappy", "gzip")
INT64_MAX = 2**63 - 1
INT32_MAX = 2**31 - 1
WEEK_MS = 7 * 24 * 3600 * 1000

ENGINE_FILES = "the storage engine chooses its own files and indexes"
CLEANING = "compaction starts automatically at a dirty ratio of 1/7, and needs no buffers"
NO_TIERING = "this version has no tiered storage"
NO_FLUSH_INTERVAL = "acks=all is acknowledged only after fsync, so no flush interval is needed"
NO_TIMESTAMP_LIMITS = "set timestamp_before_ms_max and timestamp_after_ms_max on the topics"

MIN_IN_SYNC = "the default is a majority of the replicas; Kafka's is 1"

TOPIC_TARGETS = {
    "retention_ms": Target(int, 0, INT64_MAX, unlimited=True, default=WEEK_MS),
    "retention_bytes": Target(int, 0, INT64_MAX, unlimited=True, default=-1),
    "max_message_bytes": Target(int, 0, INT32_MAX, default=1024 * 1024),
    "compression": Target(str, choices=("producer", *CODECS), default="producer"),
    "message_timestamp_type": Target(
        str, choices=("create_time", "append_time"), default="create_time"
    ),
    "cleanup_policy": Target(
        str, choices=("delete", "compact", "compact,delete", "none"), default="delete"
    ),
    "delete_retention_ms": Target(int, 0, INT64_MAX, default=24 * 3600 * 1000),
    "min_compaction_lag_ms": Target(int, 0, INT64_MAX, default=0),
    "max_compaction_lag_ms": Target(int, 1, INT64_MAX, unlimited=True, default=-1),
    "min_insync_replicas": Target(int, 1, 32_767, unlimited=True, default=-1),
}
_WITHOUT_BROKER_FLAG = {
    "min_cleanable_dirty_ratio": Target(str, default=""),
    "segment_ms": Target(int, 1, INT64_MAX, unlimited=True, default=-1),
    "timestamp_before_ms_max": Target(int, 0, INT64_MAX, unlimited=True, default=-1),
    "timestamp_after_ms_max": Target(int, 0, INT64_MAX, unlimited=True, default=-1),
    "decompressed_bytes_max": Target(int, 1, INT32_MAX, unlimited=True, default=-1),
    "flush_messages": Target(int, 1, INT64_MAX, unlimited=True, default=-1),
    "flush_ms": Target(int, 0, INT64_MAX, unlimited=True, default=-1),
    "unclean_leader_election": Target(bool, default=False),
}


def stored_codec(value: str) -> str:
    """Convert ``compression.type`` of a topic or broker."""
    codec = {"uncompressed": "none"}.get(value, value)
    if codec not in {"producer", *CODECS} or value == "none":
        raise InvalidValueError("is not a valid topic compression type")
    return codec


def cleanup_policy(value: str) -> str:
    """Convert ``cleanup.policy``, a list in any order."""
    policies = {item.lower() for item in items(value)}
    if not policies:
        return "none"
    if not {"delete", "compact"} >= policies:
        raise InvalidValueError("is not a valid cleanup policy")
    return ",".join(sorted(policies))


def limit(value: str) -> int:
    """Convert a number for which Kafka uses ``Long.MAX_VALUE`` as no limit."""
    number = integer(value)
    return -1 if number == INT64_MAX else number


def ratio(value: str) -> str:
    """Convert a number from 0 to 1."""
    with suppress(ValueError):
        if 0 <= float(value) <= 1:
            return repr(float(value))
    raise InvalidValueError("is not a number from 0 to 1")


def timestamp_type(value: str) -> str:
    """Convert ``message.timestamp.type``."""
    known = {"CreateTime": "create_time", "LogAppendTime": "append_time"}
    if value not in known:
        raise InvalidValueError("is neither CreateTime nor LogAppendTime")
    return known[value]


TOPIC = Table(
    kind="topic",
    targets=TOPIC_TARGETS | _WITHOUT_BROKER_FLAG,
    families={},
    rules=table(
        maps_to("retention.ms", "retention_ms", integer),
        maps_to("retention.bytes", "retention_bytes", integer, "for each partition, as in Kafka"),
        maps_to(
            "max.message.bytes", "max_message_bytes", integer, "per batch, as sent on the wire"
        ),
        maps_to("compression.type", "compression", stored_codec),
        maps_to("min.insync.replicas", "min_insync_replicas", integer, MIN_IN_SYNC),
        maps_to("message.timestamp.type", "message_timestamp_type", timestamp_type),
        maps_to("cleanup.policy", "cleanup_policy", cleanup_policy),
        maps_to("delete.retention.ms", "delete_retention_ms", integer),
        maps_to("min.compaction.lag.ms", "min_compaction_lag_ms", integer),
        maps_to("max.compaction.lag.ms", "max_compaction_lag_ms", limit),
        maps_to("min.cleanable.dirty.ratio", "min_cleanable_dirty_ratio", ratio),
        maps_to("segment.ms", "segment_ms", limit),
        maps_to("flush.messages", "flush_messages", limit),
        maps_to("flush.ms", "flush_ms", limit),
        maps_to("message.timestamp.before.max.ms", "timestamp_before_ms_max", limit),
        maps_to("message.timestamp.after.max.ms", "timestamp_after_ms_max", limit),
        maps_to("max.decompressed.message.bytes", "decompressed_bytes_max", integer),
        maps_to("unclean.leader.election.enable", "unclean_leader_election", boolean),
        not_needed(
            ENGINE_FILES,
            """segment.bytes segment.jitter.ms segment.index.bytes index.interval.bytes
            file.delete.delay.ms preallocate""",
        ),
        not_needed(
            "there is one record format, which every client reads",
            "message.format.version message.downconversion.enable",
        ),
        not_supported(NO_TIERING, "remote.storage.enable", harmless=["false"]),
        not_supported(NO_TIERING, "remote.log.copy.disable", harmless=["false"]),
        not_supported(NO_TIERING, "remote.log.delete.on.disable", harmless=["false"]),
        not_supported(NO_TIERING, "local.retention.ms local.retention.bytes", harmless=["-2"]),
        not_supported(
            NO_TIMESTAMP_LIMITS,
            "message.timestamp.difference.max.ms",
            harmless=[str(INT64_MAX)],
        ),
        not_supported("compression levels are fixed", "compression.gzip.level", harmless=["-1"]),
        not_supported("compression levels are fixed", "compression.lz4.level", harmless=["9"]),
        not_supported("compression levels are fixed", "compression.zstd.level", harmless=["3"]),
        not_needed(
            "these replicas belong to a reassignment among Kafka's brokers",
            "leader.replication.throttled.replicas follower.replication.throttled.replicas",
        ),
    ),
)
