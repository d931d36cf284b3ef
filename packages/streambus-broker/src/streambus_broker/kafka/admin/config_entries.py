"""The settings of topics, groups and this broker, with their sources, as Kafka describes them."""

from __future__ import annotations

from enum import IntEnum
from pathlib import Path
from typing import TYPE_CHECKING

from streambus_broker.config.addresses import join_address
from streambus_broker.config.broker import BrokerConfig
from streambus_broker.config.features import Feature
from streambus_broker.config.listeners import DEFAULT, KAFKA
from streambus_broker.config.scoped import ALL_BROKERS, BROKER, DEFAULT_PREFIX, GROUP, TABLES
from streambus_broker.config.table import (
    DAY_MS,
    HOUR_MS,
    INT32_MAX,
    MINUTE_MS,
    format_setting,
    settings_of,
)
from streambus_broker.config.topics import TopicSettings
from streambus_broker.controller.setting_changes import stored_values
from streambus_broker.controller.topic_defaults import BUILT_IN
from streambus_broker.coordinators.txn.state import KEEP_NAME_MS
from streambus_broker.kafka.group import classic
from streambus_broker.kafka.settings import CHANGEABLE, MIN_IN_SYNC, TOPIC, StoredSetting
from streambus_broker.kafka.tier_settings import with_tier_texts
from streambus_protocol import COORDINATION_PARTITIONS, COORDINATION_TOPIC, NamedTuple
from streambus_protocol.kafka.messages.describe_configs import DescribeConfigsSynonym as Synonym
from streambus_protocol.kafka.settings import TOPIC_DEFINITIONS, ConfigType, Definition

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.controller.scoped_settings import Values
    from streambus_broker.partitions.node import Node

_BOOLEAN, _STRING, _INT, _SHORT, _LONG, _, _LIST = ConfigType
RESOURCES_PER_STEP = 25
"""A response with the settings of more resources is built in time slices."""


class Source(IntEnum):
    """Where a value comes from (KIP-226, dynamic broker configuration)."""

    TOPIC = 1
    BROKER = 2
    ALL_BROKERS = 3
    STATIC = 4
    DEFAULT = 5
    GROUP = 8


class Entry(NamedTuple):
    """A described setting; ``synonyms`` has its values at all sources, the one in effect first."""

    name: str
    value: str | None
    source: int
    type: int
    synonyms: tuple[Synonym, ...]
    documentation: str
    read_only: bool = False


_FALLBACKS = {
    "log.flush.interval.ms": ("log.flush.scheduler.interval.ms", 1),
    "log.retention.ms": ("log.retention.hours", HOUR_MS),
    "log.roll.jitter.ms": ("log.roll.jitter.hours", HOUR_MS),
    "log.roll.ms": ("log.roll.hours", HOUR_MS),
}
"""Broker settings that are null by default → the setting that applies then, and its unit in ms."""
_FLAGS = {
    "auto.create.topics.enable": (_BOOLEAN, "auto_create_topics"),
    "connections.max.idle.ms": (_LONG, "idle_timeout_ms"),
    "broker.session.timeout.ms": (_INT, "broker_timeout_ms"),
    "fetch.max.bytes": (_INT, "fetch_bytes_max"),
    "log.retention.check.interval.ms": (_LONG, "retention_check_ms"),
    "max.connections": (_INT, "connections_max"),
    "max.connections.per.ip": (_INT, "connections_per_address_max"),
    "producer.id.expiration.ms": (_INT, "producer_idle_ms_max"),
    "queued.max.request.bytes": (_LONG, "queued_bytes_max"),
    "replica.lag.time.max.ms": (_LONG, "replica_lag_ms_max"),
    "socket.request.max.bytes": (_INT, "request_bytes_max"),
}
"""Read-only broker settings → their type and native equivalent."""
_CONSTANTS: dict[str, tuple[ConfigType, int | str | None]] = {
    "auto.leader.rebalance.enable": (_BOOLEAN, True),
    "controlled.shutdown.enable": (_BOOLEAN, True),
    "delete.topic.enable": (_BOOLEAN, True),
    "errors.deadletterqueue.auto.create.topics.enable": (_BOOLEAN, False),
    "errors.deadletterqueue.topic.name.prefix": (_STRING, ""),
    "group.consumer.assignors": (_LIST, "uniform,range"),
    "group.coordinator.rebalance.protocols": (_LIST, "classic,consumer"),
    "group.initial.rebalance.delay.ms": (_INT, int(classic.INITIAL_REBALANCE_DELAY_S * 1000)),
    "group.max.session.timeout.ms": (_INT, int(classic.SESSION_S_MAX * 1000)),
    "group.max.size": (_INT, classic.MEMBERS_MAX),
    "group.min.session.timeout.ms": (_INT, int(classic.SESSION_S_MIN * 1000)),
    "group.share.assignors": (_LIST, "simple"),
    "log.cleaner.enable": (_BOOLEAN, True),
    "log.retention.minutes": (_INT, None),
    "offsets.topic.num.partitions": (_INT, COORDINATION_PARTITIONS),
    "transaction.max.timeout.ms": (_INT, DAY_MS),
    "transaction.state.log.num.partitions": (_INT, COORDINATION_PARTITIONS),
    "transactional.id.expiration.ms": (_INT, KEEP_NAME_MS),
}


class ConfigEntries:
    """Describes resources for one request.

    Args:
        node: This broker.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._own = stored_values(node.state, BROKER, str(node.config.node_id))
        self._shared = stored_values(node.state, BROKER, ALL_BROKERS)
        self._static = {
            DEFAULT_PREFIX + key: node.settings.defaults[key]
            for key, built_in in BUILT_IN.items()
            if node.settings.defaults[key] != built_in and DEFAULT_PREFIX + key not in self._shared
        }
        if node.state.cluster.level < Feature.EXTENDED_SETTINGS.level:
            # Kafka's default is not enforced yet.
            self._static[DEFAULT_PREFIX + "timestamp_after_ms_max"] = -1
        self._unset = {
            name: _entry(TOPIC, each, self._broker_synonyms(each.synonym))
            for name, each in TOPIC_DEFINITIONS.items()
        }

    def of_topic(self, overrides: Values, replication_factor: int) -> Iterator[Entry]:
        """The settings of a topic with these values of its own."""
        overrides = with_tier_texts(overrides)
        for name, setting in CHANGEABLE[TOPIC].items():
            text, unset = setting.read(overrides), self._unset.get(name)
            if name == MIN_IN_SYNC:  # Kafka has no value for "a majority"
                majority = str(replication_factor // 2 + 1)
                synonyms = [*self._shared_minimum(), Synonym(name, majority, Source.DEFAULT)]
                unset = _entry(TOPIC, setting.definition, synonyms)
                text = majority if text == "-1" else text
            if text is not None:
                own = Synonym(name, text, Source.TOPIC)
                yield _entry(TOPIC, setting.definition, [own, *(unset.synonyms if unset else ())])
            elif unset is not None:
                yield unset

    def of_group(self, group: str) -> Iterator[Entry]:
        """The settings of a group, which need not exist."""
        for name, setting in CHANGEABLE[GROUP].items():
            definition = setting.definition
            synonyms = [Synonym(definition.synonym or name, definition.default, Source.DEFAULT)]
            text = setting.read(stored_values(self._node.state, GROUP, group))
            if text == definition.default or text not in (None, "-1", ""):
                synonyms.insert(0, Synonym(name, text, Source.GROUP))
            yield _entry(GROUP, definition, synonyms)

    def of_all_brokers(self) -> Iterator[Entry]:
        """The values that are set for all brokers."""
        for name, setting in CHANGEABLE[BROKER].items():
            if (text := setting.read(self._shared)) is not None:
                yield _broker_entry(name, setting, [Synonym(name, text, Source.ALL_BROKERS)])

    def of_broker(self) -> Iterator[Entry]:
        """The settings of this broker."""
        for name, setting in CHANGEABLE[BROKER].items():
            synonyms = self._broker_synonyms(name)
            if synonyms or name in _FALLBACKS:
                yield _broker_entry(name, setting, synonyms)
        for name, (_, unit_ms) in _FALLBACKS.items():
            fallback = _fallback(name)
            yield _read_only(fallback.name, _LONG if unit_ms == 1 else _INT, fallback.value)
        for definition, _ in CHANGEABLE[GROUP].values():
            name, kind = definition.synonym, definition.type
            if not name:
                continue
            _, group_type, rest = name.split(".", 2)
            yield _read_only(name, kind, definition.default)
            for bound, number in (("min", definition.minimum), ("max", definition.maximum)):
                yield _read_only(f"group.{group_type}.{bound}.{rest}", kind, number)
        for name, (kind, constant) in _CONSTANTS.items():
            yield _read_only(name, kind, constant)
        has_store = self._node.state.tier is not None
        yield _read_only("remote.log.storage.system.enable", _BOOLEAN, has_store)
        for name, (kind, key) in _FLAGS.items():
            value, (_, default, _) = getattr(self._node.config, key), settings_of(BrokerConfig)[key]
            source = Source.DEFAULT if value == default else Source.STATIC
            if key == "request_bytes_max":
                value = self._node.config.large_request_bytes_max
            yield _read_only(name, kind, value, source)
        for name, kind, value in self._broker_facts():
            yield _read_only(name, kind, value, Source.DEFAULT if value is None else Source.STATIC)

    def _broker_facts(self) -> Iterator[tuple[str, ConfigType, int | str | None]]:
        node, config = self._node, self._node.config
        yield from self._listener_facts()
        factor = node.settings.default_replication_factor()
        internal = node.state.topics.get(COORDINATION_TOPIC)
        internal_factor = factor if internal is None else internal.replication_factor
        retention_ms = int(node.settings.defaults["group_retention_ms"])
        yield "node.id", _INT, config.node_id
        yield "broker.id", _INT, config.node_id
        yield "broker.rack", _STRING, config.rack or None
        yield "process.roles", _LIST, "broker,controller"
        yield (
            "authorizer.class.name",
            _STRING,
            "" if node.server.credentials is None else "streambus",
        )
        yield "log.dirs", _LIST, str(Path(config.data_dir).absolute())
        yield "num.partitions", _INT, node.settings.default_partitions()
        yield "default.replication.factor", _INT, factor
        yield "offsets.retention.minutes", _INT, max(1, retention_ms // MINUTE_MS)
        yield "offsets.topic.replication.factor", _SHORT, internal_factor
        yield "transaction.state.log.replication.factor", _SHORT, internal_factor
        yield "transaction.state.log.min.isr", _INT, internal_factor // 2 + 1

    def _listener_facts(self) -> Iterator[tuple[str, ConfigType, str]]:
        """The listeners for Kafka clients; the main one is named after its protocol if possible."""
        node, config = self._node, self._node.config
        main = KAFKA if config.has_kafka_port else DEFAULT
        bound = config.listen_addresses() | {KAFKA: config.kafka_listen}
        named = {e[0]: e[1:3] for e in node.listeners if e[0] != DEFAULT and config.shares_ports}
        listeners, advertised, protocols = [], [], []
        for name, address in {main: node.kafka_advertised, **named}.items():
            secured = "SASL_PLAINTEXT" if config.allows_sasl_plaintext(name) else "SASL_SSL"
            protocol = "PLAINTEXT" if node.server.credentials is None else secured
            shown = protocol if name == main and protocol.lower() not in named else name.upper()
            listeners.append(f"{shown}://{bound[name]}")
            advertised.append(f"{shown}://{join_address(*address)}")
            protocols.append(f"{shown}:{protocol}")
        yield "listeners", _LIST, ",".join(listeners)
        yield "advertised.listeners", _LIST, ",".join(advertised)
        yield "listener.security.protocol.map", _STRING, ",".join(protocols)

    def _shared_minimum(self) -> list[Synonym]:
        """The ``min.insync.replicas`` that is set for all brokers, if any."""
        minimum = self._node.state.scoped_settings.min_in_sync
        return [] if minimum == -1 else [Synonym(MIN_IN_SYNC, str(minimum), Source.ALL_BROKERS)]

    def _broker_synonyms(self, name: str) -> list[Synonym]:
        """The values of a changeable broker setting at all its sources."""
        setting = CHANGEABLE[BROKER].get(name)
        if setting is None:
            return []
        if name == MIN_IN_SYNC:
            minimum = self._node.settings.topic_defaults.min_insync_replicas
            if minimum == -1:
                minimum = self._node.settings.default_replication_factor() // 2 + 1
            return [*self._shared_minimum(), Synonym(name, str(minimum), Source.STATIC)]
        layers = {
            Source.BROKER: self._own,
            Source.ALL_BROKERS: self._shared,
            Source.STATIC: self._static,
        }
        texts = ((setting.read(values), source) for source, values in layers.items())
        found = [Synonym(name, text, source) for text, source in texts if text is not None]
        if name in _FALLBACKS:
            return [*found, _fallback(name)] if found else []
        if name.endswith((".throttled.rate", ".bytes.per.second")):  # described only where set
            return found
        return [*found, Synonym(name, setting.definition.default, Source.DEFAULT)]


def _fallback(name: str) -> Synonym:
    (other, unit_ms), definition = _FALLBACKS[name], CHANGEABLE[BROKER][name].definition
    return Synonym(other, str(int(definition.default) // unit_ms), Source.DEFAULT)


def _entry(scope: str, definition: Definition, synonyms: list[Synonym]) -> Entry:
    _, value, source = synonyms[0] if synonyms else Synonym("", definition.default, Source.DEFAULT)
    if native := definition.native:
        text = f"{native}: {settings_of(TABLES.get(scope, TopicSettings))[native][2].help}"
    elif definition.effect:
        text = definition.effect
    else:
        text = f"StreamBus has no {definition.missing or 'use for this setting, but stores it'}."
    return Entry(definition.name, value, source, definition.type, tuple(synonyms), text)


def _broker_entry(name: str, setting: StoredSetting, synonyms: list[Synonym]) -> Entry:
    entry = _entry(TOPIC if setting.prefix else BROKER, setting.definition, synonyms)
    return entry._replace(name=name, value=entry.value if synonyms else None)


def _read_only(
    name: str, kind: ConfigType, value: int | str | None, source: Source = Source.DEFAULT
) -> Entry:
    if kind is _INT and isinstance(value, int):
        value = min(value, INT32_MAX)
    text = None if value is None else format_setting(value)
    synonyms = () if text is None else (Synonym(name, text, source),)
    documentation = "Kafka clients cannot change this setting."
    return Entry(name, text, source, kind, synonyms, documentation, read_only=True)
