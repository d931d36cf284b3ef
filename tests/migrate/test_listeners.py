"""A listener that any Kafka setting protected is never exposed."""

from __future__ import annotations

import itertools
import tomllib

import pytest
from typer.testing import CliRunner

from streambus_broker import BrokerConfig
from streambus_migrate.cli import app
from streambus_migrate.config.conversion import Conversion, convert
from streambus_migrate.config.kinds import TABLES
from streambus_migrate.config.properties import parse

OPENING = {"listen", "advertise", "listeners", "advertised_listeners"}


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
        ["listeners=PLAINTEXT://:1,SSL://:2", "advertised.listeners=SSL://h:2"],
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


def test_listeners_are_matched_by_name():
    found = converted(
        "server",
        "listeners=HOST://:9092,QUORUM://:9093,INSIDE://:29092,KAFKA://[::1]:1",
        "advertised.listeners=inside://kafka:29092,HOST://localhost:9092",
        "listener.security.protocol.map=HOST:PLAINTEXT,INSIDE:PLAINTEXT,KAFKA:PLAINTEXT",
        "inter.broker.listener.name=INSIDE",
        "controller.listener.names=QUORUM",
    )
    assert found.complete
    config = BrokerConfig(**found.settings, insecure=True)
    assert config.listen == "0.0.0.0:29092"
    assert config.advertised_addresses() == {
        "default": "kafka:29092",
        "host": "localhost:9092",
        "kafka-listener": "[::1]:1",
    }


@pytest.mark.parametrize(
    "protection",
    [
        "",
        "tls: true",
        "type: route",
        "tls: false, authentication: {type: oauth}",
        "tls: false, networkPolicyPeers: [{}]",
    ],
)
def test_strimzi_listeners_are_converted_unless_protected(protection, tmp_path):
    source, output = tmp_path / "kafka.yaml", tmp_path / "broker.toml"
    source.write_text(
        "apiVersion: kafka.strimzi.io/v1\nkind: Kafka\nspec:\n kafka:\n  listeners:\n"
        f"  - {{name: external, port: 9094, {protection or 'tls: false'}}}\n"
        "  - {name: plain, port: 9092, type: internal, tls: false}\n"
    )
    assert CliRunner().invoke(app, ["config", str(source), "--output", str(output)]).exit_code == 7
    text = output.read_text()
    found = {key: value for key, value in tomllib.loads(text).items() if key in OPENING}
    expected = {"listen": "0.0.0.0:9092", "listeners": "external://0.0.0.0:9094"}
    assert found == ({} if protection else expected)
    assert ("advertised_listeners" in text) == (not protection)
