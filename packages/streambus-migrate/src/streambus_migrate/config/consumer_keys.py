"""Kafka's consumer settings, converted to keyword arguments of ``Consumer``.

Source: org.apache.kafka.clients.consumer.ConsumerConfig, Kafka 3.9.
"""

from __future__ import annotations

from streambus_migrate.config.client_keys import (
    CLIENT_TARGETS,
    FRAME_BYTES_MAX,
    common_client_rules,
    unsafe_settings,
)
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
    NoCounterpartError,
    boolean,
    integer,
    text,
)

BYTES_ONLY = "keys and values are bytes; decode them in your program"
BYTE_DESERIALIZERS = [
    f"org.apache.kafka.common.serialization.{name}".lower()
    for name in ("ByteArrayDeserializer", "BytesDeserializer", "ByteBufferDeserializer")
]
BROKER_SIDE_ASSIGNMENT = "the brokers assign partitions incrementally and manage group membership"

CONSUMER_TARGETS = {
    **CLIENT_TARGETS,
    "group": Target(str),
    "member_name": Target(str),
    "commit": Target(str, choices=("done", "manual"), default="done"),
    "handler_timeout_ms": Target(int, minimum=1, default=600_000),
    "start": Target(str, default="latest"),
    "out_of_range": Target(str, choices=("error", "earliest", "latest"), default="error"),
    "fetch_wait_ms": Target(int, minimum=0, default=500),
    "fetch_bytes_min": Target(int, minimum=1, default=1),
    "fetch_bytes_max": Target(int, 1, FRAME_BYTES_MAX, default=8 * 1024 * 1024),
    "partition_bytes_max": Target(int, minimum=1, default=2 * 1024 * 1024),
    "client_rack": Target(str, default=""),
    "isolation": Target(str, choices=("committed", "uncommitted"), default="committed"),
}


def start(value: str) -> str:
    """Convert ``auto.offset.reset`` for a partition without a committed offset."""
    word = value.lower()
    if word == "none":
        raise NoCounterpartError(
            "a consumer without an offset always starts at the beginning or end of the log"
        )
    return _reset(word)


def out_of_range(value: str) -> str:
    """Convert ``auto.offset.reset`` for an offset that is out of range."""
    word = value.lower()
    return "error" if word == "none" else _reset(word)


def _reset(word: str) -> str:
    if word.startswith("by_duration:"):
        raise NoCounterpartError("start from a time in your program: start=Timestamp(ms)")
    if word not in {"earliest", "latest"}:
        raise InvalidValueError("is not one of earliest, latest, none")
    return word


def fetch_bytes(value: str) -> int:
    """Convert a fetch size limit, capped at the maximum size of a StreamBus protocol frame."""
    return min(integer(value), FRAME_BYTES_MAX)


def fetch_minimum(value: str) -> int:
    """Convert ``fetch.min.bytes``; with 0 or 1, a fetch returns as soon as it has a record."""
    return max(integer(value), 1)


def name(value: str) -> str:
    """Convert the name of a group or of a member."""
    if not value:
        raise InvalidValueError("is empty; leave it out")
    return text(value)


def isolation(value: str) -> str:
    """Convert ``isolation.level``."""
    if value.lower() not in {"read_committed", "read_uncommitted"}:
        raise InvalidValueError("is neither read_committed nor read_uncommitted")
    return value.lower().removeprefix("read_")


def commit(value: str) -> str:
    """Convert ``enable.auto.commit``; if false, the program marks records as done."""
    return "done" if boolean(value) else "manual"


CONSUMER = Table(
    kind="consumer",
    targets=CONSUMER_TARGETS,
    families={},
    withheld=unsafe_settings,
    defaults={"auto.offset.reset": "latest"},
    pairs=(("retry_backoff_ms", "retry_backoff_ms_max"),),
    rules=table(
        common_client_rules(),
        maps_to("auto.offset.reset", "start", start, "if a partition has no committed offset"),
        maps_to("auto.offset.reset", "out_of_range", out_of_range, "if the offset is out of range"),
        maps_to("fetch.max.wait.ms", "fetch_wait_ms", integer),
        maps_to("fetch.min.bytes", "fetch_bytes_min", fetch_minimum),
        maps_to(
            "fetch.max.bytes",
            "fetch_bytes_max",
            fetch_bytes,
            "at most 16 MiB, the default limit of brokers",
        ),
        maps_to(
            "max.partition.fetch.bytes",
            "partition_bytes_max",
            fetch_bytes,
            "at most 16 MiB, the default limit of brokers",
        ),
        not_needed("set it per call: poll(max_records=…)", "max.poll.records"),
        not_needed("each blocking call takes its own timeout", "default.api.timeout.ms"),
        not_needed("patterns never match internal topics", "exclude.internal.topics"),
        maps_to("isolation.level", "isolation", isolation),
        not_needed("a consumer never creates a topic", "allow.auto.create.topics"),
        not_needed("checksums are always checked", "check.crcs"),
        maps_to("group.id", "group", name),
        maps_to("group.instance.id", "member_name", name),
        maps_to("enable.auto.commit", "commit", commit, "only finished records are committed"),
        maps_to("max.poll.interval.ms", "handler_timeout_ms", integer, "applies to each record"),
        not_needed(
            BROKER_SIDE_ASSIGNMENT,
            """session.timeout.ms heartbeat.interval.ms group.protocol group.remote.assignor
            auto.commit.interval.ms partition.assignment.strategy internal.leave.group.on.close
            internal.throw.on.fetch.stable.offset.unsupported""",
        ),
        maps_to("client.rack", "client_rack", text, "read from the closest replica"),
        not_supported(
            BYTES_ONLY, "key.deserializer value.deserializer", harmless=[*BYTE_DESERIALIZERS, ""]
        ),
        not_needed(
            "Kafka has also removed the ZooKeeper-based consumer",
            """zookeeper.connect zookeeper.session.timeout.ms zookeeper.connection.timeout.ms
            zookeeper.sync.time.ms auto.commit.enable consumer.timeout.ms""",
        ),
    ),
)
