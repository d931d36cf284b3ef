"""Detect from its keys whether a file configures a broker, topic, producer or consumer."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_migrate.config.consumer_keys import CONSUMER
from streambus_migrate.config.producer_keys import PRODUCER
from streambus_migrate.config.properties import BYTE_ORDER_MARK
from streambus_migrate.config.server_keys import SERVER
from streambus_migrate.config.topic_keys import TOPIC
from streambus_migrate.errors import NotPropertiesError, UnknownKindError

if TYPE_CHECKING:
    from streambus_migrate.config.properties import Section
    from streambus_migrate.config.rules import Table

TABLES: dict[str, Table] = {table.kind: table for table in (SERVER, TOPIC, PRODUCER, CONSUMER)}
_OTHER_PROGRAMS = {
    "MirrorMaker": ("clusters",),
    "Kafka Connect": ("connector.class", "key.converter", "offset.storage."),
    "Schema Registry": ("kafkastore.",),
    "ksqlDB": ("ksql.",),
    "Cruise Control": ("metric.sampler.class",),
}
"""Prefixes of keys that identify programs whose files also have some of Kafka's keys."""


def other_program(section: Section) -> str:
    """The program that a section configures, unless it is a Kafka broker or client; else empty."""
    keys = {entry.key for entry in section.entries}
    if keys.isdisjoint({"broker.id", "node.id", "log.dirs"}):
        for program, starts in _OTHER_PROGRAMS.items():
            if any(key.startswith(starts) for key in keys):
                return program
    return ""


def detect_table(path: str, section: Section) -> Table:
    """Choose the rule table (server, topic, producer or consumer) that matches the most keys.

    Raises:
        UnknownKindError: No table knows any key, or several tables tie.
        NotPropertiesError: The section configures another program.
    """
    if section.kind is not None:
        return TABLES[section.kind]
    if program := other_program(section):
        problem = f"configures {program}; to convert its Kafka keys anyway, specify --kind"
        if program == "Kafka Connect":
            problem += "; `streambus migrate connectors` converts connectors"
        raise NotPropertiesError(path, problem)
    keys = {entry.key.removeprefix(BYTE_ORDER_MARK) for entry in section.entries}
    known = {kind: sum(key in table.rules for key in keys) for kind, table in TABLES.items()}
    most = max(known.values())
    best = [kind for kind, count in known.items() if count == most and count]
    if len(best) != 1:
        raise UnknownKindError(path, best)
    return TABLES[best[0]]
