"""A listener that any Kafka setting protected is never exposed."""

from __future__ import annotations

import itertools

import pytest

from streambus_migrate.config.conversion import Conversion, convert
from streambus_migrate.config.kinds import TABLES
from streambus_migrate.config.properties import parse

OPENING = {"listen", "advertise"}


def converted(kind: str, *lines: str) -> Conversion:
    (section,) = parse("server.properties", "\n".join(lines).encode())
    return convert(section, TABLES[kind])


@pytest.mark.parametrize(
    "lines",
    [
        ["listeners=INTERNAL://:9092", "listener.security.protocol.map=INTERNAL:SASL_SSL"],
        ["listeners=INTERNAL://:9092", "listener.security.protocol.map=internal:ssl"],
        ["listeners=PLAINTEXT://:9092", "listener.security.protocol.map=PLAINTEXT:SSL"],
        ["listeners=INTERNAL://:9092", "listener.security.protocol.map=INTERNAL"],
        ["listeners=INTERNAL://:9092"],
        ["advertised.listeners=OUT://h:1", "listener.security.protocol.map=OUT:SASL_PLAINTEXT"],
        ["listeners=PLAINTEXT://:9092", "security.inter.broker.protocol=SSL"],
        ["listeners=PLAINTEXT://:9092", "authorizer.class.name=org.example.Authorizer"],
        [
            "listeners=PLAINTEXT://:9092,CONTROLLER://:9093",
            "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:SSL",
        ],
        ["listeners=SSL://:9092"],
        ["listener.security.protocol.map=INTERNAL:SASL_SSL"],
        ["security.inter.broker.protocol=SASL_PLAINTEXT"],
    ],
    ids=" ".join,
)
def test_protected_listener_is_not_exposed(lines: list[str]) -> None:
    for order in itertools.permutations(lines):
        found = converted("server", *order)
        assert not found.complete
        assert not OPENING & found.settings.keys()


@pytest.mark.parametrize(
    "lines",
    [
        [
            "listener.security.protocol.map=INTERNAL:PLAINTEXT",
            "inter.broker.listener.name=INTERNAL",
        ],
        [
            "listener.security.protocol.map=INTERNAL:PLAINTEXT,SSL:SSL,SASL_SSL:SASL_SSL",
            "security.inter.broker.protocol=PLAINTEXT",
            "authorizer.class.name=",
        ],
    ],
    ids=" ".join,
)
def test_unprotected_listener_is_converted(lines: list[str]) -> None:
    found = converted("server", "listeners=INTERNAL://h:9092", *lines)
    assert found.complete
    assert found.settings["listen"] == "h:9092"


@pytest.mark.parametrize("kind", ["producer", "consumer"])
@pytest.mark.parametrize(
    "lines",
    [
        ["bootstrap.servers=SASL_SSL://h:9093"],
        ["security.protocol=SSL", "bootstrap.servers=h:9093"],
    ],
    ids=" ".join,
)
def test_clients_are_not_downgraded_to_plaintext(kind: str, lines: list[str]) -> None:
    found = converted(kind, *lines)
    assert not found.complete
    assert "brokers" not in found.settings
