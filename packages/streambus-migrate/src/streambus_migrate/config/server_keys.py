"""The rule table for Kafka's broker settings, and the rules for keys with a counterpart.

Source: SocketServerConfigs, ServerLogConfigs, ServerConfigs, KRaftConfigs of Kafka 3.9.
"""

from __future__ import annotations

from streambus_migrate.config.rules import (
    Disposition,
    Rows,
    Rule,
    Table,
    Target,
    maps_to,
    not_needed,
    not_supported,
    table,
)
from streambus_migrate.config.security_keys import NO_SASL, OWN_TLS
from streambus_migrate.config.server_conversions import (
    data_dir,
    node_id,
    unlimited_bytes,
)
from streambus_migrate.config.server_internal_keys import internal_rows
from streambus_migrate.config.server_listeners import listener_rows, unsafe_settings
from streambus_migrate.config.server_security_keys import security_rows
from streambus_migrate.config.topic_keys import (
    INT64_MAX,
    REPLICA_COUNT,
    START_TIERING,
    definition_rows,
)
from streambus_migrate.config.values import boolean, hours, integer, minutes, text
from streambus_protocol.kafka.settings import DEFINITIONS, TOPIC_DEFINITIONS

KIB, MIB, GIB = 1024, 1024**2, 1024**3
HOUR_MS = 3600 * 1000
DAY_MS = 24 * HOUR_MS

SERVER_TARGETS = {
    "node_id": Target(int, 1, 2**31 - 1, default=1),
    "data_dir": Target(str, default="streambus-data"),
    "listen": Target(str, default="127.0.0.1:9092"),
    "advertise": Target(str, default=""),
    "listeners": Target(str, default=""),
    "advertised_listeners": Target(str, default=""),
    "request_bytes_max": Target(int, 64 * KIB, GIB, default=16 * MIB),
    "connections_max": Target(int, 1, 1_000_000, default=10_000),
    "connections_per_address_max": Target(int, 1, 1_000_000, default=256),
    "idle_timeout_ms": Target(int, 100, DAY_MS, default=600_000),
    "queued_bytes_max": Target(int, MIB, 256 * GIB, default=256 * MIB),
    "fetch_bytes_max": Target(int, KIB, GIB, default=16 * MIB),
    "auto_create_topics": Target(bool, default=False),
    "default_partitions": Target(int, 1, 10_000, default=1),
    "rack": Target(str, default=""),
    "broker_timeout_ms": Target(int, 200, 3_600_000, default=1_800),
    "replica_lag_ms_max": Target(int, 100, 3_600_000, default=10_000),
    "leader_balance_ms": Target(int, 100, DAY_MS, default=30_000),
    "replication_throttle_bytes_per_s": Target(int, 1, INT64_MAX, unlimited=True, default=-1),
    "group_retention_ms": Target(int, 1000, 2**63 - 1, default=30 * DAY_MS),
    "transaction_timeout_ms": Target(int, 1000, DAY_MS, default=60_000),
    "producer_idle_ms_max": Target(int, 1000, INT64_MAX, default=DAY_MS),
    "session_ms_max": Target(int, 1000, INT64_MAX, unlimited=True, default=HOUR_MS),
    "default_replication_factor": REPLICA_COUNT,
    "retention_check_ms": Target(int, 10, DAY_MS, default=60_000),
    "default_min_insync_replicas": REPLICA_COUNT,
    "default_retention_ms": Target(int, 0, INT64_MAX, unlimited=True, default=7 * DAY_MS),
}
_FILE_DEFAULTS = (
    "retention_ms", "retention_bytes", "max_message_bytes", "compression", "message_timestamp_type",
    "min_insync_replicas", "cleanup_policy", "delete_retention_ms", "min_compaction_lag_ms",
    "max_compaction_lag_ms",
)  # fmt: skip
"""The topic settings whose default a broker's file can hold. New settings are never among them."""

PER_LISTENER = "settings apply to all listeners alike"
UNSUPPORTED_PREFIXES = {
    "confluent.": "belongs to Confluent Platform, not to Kafka",
    "config.providers": "config providers are not supported; write the values into the file",
    "metrics.context.": "metrics carry the labels that Prometheus gives them",
    "rsm.config.": START_TIERING,
    "rlmm.config.": START_TIERING,
    "kafka.metrics.": "metrics are at /metrics, for Prometheus to scrape",
}


def _network() -> Rows:
    yield from listener_rows({})
    yield from not_supported(
        "replaced by listeners in Kafka too; set listen = HOST:PORT",
        "port host.name advertised.port advertised.host.name",
    )
    yield from maps_to("socket.request.max.bytes", "request_bytes_max", integer)
    yield from maps_to("max.connections", "connections_max", integer)
    yield from maps_to("max.connections.per.ip", "connections_per_address_max", integer)
    yield from maps_to("connections.max.idle.ms", "idle_timeout_ms", integer)
    yield from maps_to("queued.max.request.bytes", "queued_bytes_max", unlimited_bytes)
    yield from maps_to("fetch.max.bytes", "fetch_bytes_max", integer)
    yield from not_supported(
        "new connections are limited per address (connections_new_per_address_per_s_max), not in "
        "total",
        "max.connection.creation.rate",
        harmless=[str(2**31 - 1)],
    )
    yield from not_supported(
        "the limit is the same for every address", "max.connections.per.ip.overrides", [""]
    )
    yield from not_needed("the operating system sizes socket buffers", _SOCKET_BUFFERS)
    yield from not_needed("one event loop serves all connections, without threads", _THREADS)
    yield from not_needed("the broker listens when it is ready", "early.start.listeners")


_SOCKET_BUFFERS = """
    socket.send.buffer.bytes socket.receive.buffer.bytes socket.listen.backlog.size
"""
_THREADS = """
    num.network.threads num.io.threads background.threads queued.max.requests
    num.recovery.threads.per.data.dir num.replica.alter.log.dirs.threads
"""


def _topics() -> Rows:
    yield from maps_to("auto.create.topics.enable", "auto_create_topics", boolean)
    yield from maps_to("num.partitions", "default_partitions", integer)
    retention = "default_retention_ms"
    yield from maps_to("log.retention.ms", retention, integer, rank=0)
    yield from maps_to("log.retention.minutes", retention, minutes, "minutes into ms", rank=1)
    yield from maps_to("log.retention.hours", retention, hours, "hours into ms", rank=2)
    yield from maps_to("log.retention.check.interval.ms", "retention_check_ms", integer)
    yield from not_supported(
        "topics can always be deleted; restrict deletion with `streambus grant`",
        "delete.topic.enable",
        harmless=["true"],
    )
    yield from not_supported(
        "policies are Java classes; check topics before you create them",
        "create.topic.policy.class.name alter.config.policy.class.name",
        harmless=[""],
    )


def _identity() -> Rows:
    directory_note = (
        "a new directory beside Kafka's, which is not modified; check that it is on the intended "
        "disk"
    )
    yield from maps_to("log.dirs", "data_dir", data_dir, directory_note)
    yield from maps_to("log.dir", "data_dir", data_dir, directory_note, rank=1)
    node_id_note = "StreamBus node ids start at 1: 0 becomes 1; if another broker is 1, renumber"
    yield from maps_to("node.id", "node_id", node_id, node_id_note)
    yield from maps_to("broker.id", "node_id", node_id, node_id_note, rank=1)
    yield from not_needed(
        "node ids are set explicitly", "broker.id.generation.enable reserved.broker.max.id"
    )
    yield from maps_to("broker.rack", "rack", text)


def _defaults_of_resources() -> Rows:
    """Rules for the defaults of topics and groups; a rule that is written out overrides these."""
    for each in TOPIC_DEFINITIONS.values():
        if each.native and each.native not in _FILE_DEFAULTS:
            remedy = f"run `streambus cluster settings -c default_{each.native}=VALUE` instead"
            yield from not_supported(remedy, each.synonym, [each.default.lower()])
        elif each.synonym:
            yield from definition_rows(each, each.synonym, "default_")
    for each in DEFINITIONS["group"].values():
        yield from not_supported(f"set {each.name} on the groups", each.synonym, [each.default])


def _prefix_rules() -> dict[str, Rule]:
    rules = {
        prefix: Rule(Disposition.NOT_SUPPORTED, reason)
        for prefix, reason in UNSUPPORTED_PREFIXES.items()
    }
    for ending, reason in {"ssl.": OWN_TLS, "sasl.": NO_SASL}.items():
        rules[f"listener.name.*.{ending}"] = Rule(Disposition.NOT_SUPPORTED, reason)
    rules["listener.name."] = Rule(Disposition.NOT_SUPPORTED, PER_LISTENER)
    return rules


SERVER = Table(
    kind="server",
    targets=SERVER_TARGETS,
    families=_prefix_rules(),
    defaults={"auto.create.topics.enable": "true"},
    withheld=unsafe_settings,
    dependent=lambda values: table(listener_rows(values)),
    rules=table(_defaults_of_resources())
    | table(_network(), _topics(), _identity(), internal_rows(), security_rows()),
)
