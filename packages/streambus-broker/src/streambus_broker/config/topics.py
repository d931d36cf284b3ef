"""Settings of a topic: one typed table with ranges and defaults.

A topic stores only the settings that differ from the cluster's defaults
(``default_<setting>``). So a changed default reaches every topic that does not override it.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from streambus_broker.config.table import (
    DAY_MS,
    INT64_MAX,
    KIB,
    MIB,
    check_settings,
    parse_settings,
    setting,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_broker.errors import SettingError

MIN_INSYNC_REPLICAS_MAX = 32_767
CLEANUP_POLICIES = ("delete", "compact", "compact,delete")
SINGLE_TOPIC_SETTINGS = frozenset({"importing", "imported_from", "schema_validation"})
"""These settings describe a single topic, so brokers have no default for them."""
MOVED_TO = "moved to "
"""The prefix of ``imported_from`` on a topic that has moved to another cluster.

Promoting a cluster link closes the source topic, and writes this prefix and the new address.
"""
MAX_MESSAGE_BYTES_MAX = 15 * MIB  # leaves room for the rest of a 16 MiB request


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
    max_message_bytes: int = setting(
        MIB,
        "largest record batch in bytes, on the wire (compressed, header included)",
        minimum=KIB,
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
        " 'compact' keeps the last record of each key, 'compact,delete' does both",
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
        "schema validation of produced records. 'known': each value must begin with a "
        "registered schema id; 'subject': that schema must belong to the subject "
        "TOPIC-value, and each key's schema to TOPIC-key if that subject has schemas",
        choices=("off", "known", "subject"),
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
        return self.cleanup_policy != "delete"

    @property
    def moved_to(self) -> str:
        """The address of the cluster to which a link promotion moved the topic; else empty."""
        return self.imported_from.partition(MOVED_TO)[2]

    def overridden(self, overrides: Mapping[str, object]) -> Self:
        """Return these settings with already parsed ``overrides`` on top.

        Raises:
            ConfigError: A value is out of its range.
        """
        return dataclasses.replace(self, **overrides)  # type: ignore[arg-type]  # parsed by key


def parse_topic_settings(
    values: Mapping[str, object],
) -> tuple[dict[str, int | bool | str], list[SettingError]]:
    """Parse a topic's settings; return the valid values, and an error for each invalid one."""
    return parse_settings(TopicSettings, values)
