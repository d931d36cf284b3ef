"""Converted settings start a broker, or the report names the missing settings."""

import itertools
import json

import pytest
from typer.testing import CliRunner

from streambus_broker.config import BrokerConfig, load_config
from streambus_broker.config.advertised import check_advertised
from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Producer
from streambus_migrate.cli import app
from streambus_migrate.config.conversion import convert
from streambus_migrate.config.kinds import detect_table
from streambus_migrate.config.requirements import check_requirements
from streambus_migrate.config.sources import read_sections
from tests.support.ports import free_ports

ALONE = "node.id=1001\nprocess.roles=broker,controller\ncontroller.quorum.voters=1001@localhost:1\n"


def converted(text):
    section = read_sections("f", text.encode(), print)[0]
    return check_requirements(section, convert(section, detect_table("f", section)))


def missing(conversion):
    return {each.key for each in conversion.findings if each.fate == "missing"}


@pytest.mark.parametrize(
    ("text", "size_bytes"), [(ALONE, 1), ("broker.id=0\nmessage.max.bytes=20000000\n", 17_000_000)]
)
def test_complete_output_starts_a_broker(text, size_bytes, tmp_path):
    source, output = tmp_path / "server.properties", str(tmp_path / "broker.toml")
    [port] = free_ports(1)
    source.write_text(f"{text}listeners=PLAINTEXT://127.0.0.1:{port}\nlog.dirs={tmp_path}/kafka")
    assert CliRunner().invoke(app, ["config", str(source), "--output", output]).exit_code == 0
    config = load_config(output, {}, {"http": "off"}).config
    for offset in range(2):
        with (
            EmbeddedBroker(config) as broker,
            Producer(broker.address, compression="none") as producer,
        ):
            assert producer.send("t", bytes(size_bytes)).offset == offset


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("broker.id=2\nzookeeper.connect=z:2181", {"voters"}),
        ("broker.id=1\ndefault.replication.factor=3", {"voters"}),
        ("node.id=1\nprocess.roles=broker\ncontroller.quorum.voters=9@c:1", {"voters"}),
        ("services:\n a: &a\n  environment: [KAFKA_BROKER_ID=1]\n b: *a", {"voters"}),
        ("services:\n a:\n  environment: [KAFKA_BROKER_ID=5]", set()),
        ("listeners=PLAINTEXT://h:9092", {"security"}),
        ("listeners=PLAINTEXT://localhost:9192", {"http"}),
        ("advertised.listeners=PLAINTEXT://h:9092", {"listen"}),
        ("advertised.listeners=PLAINTEXT://localhost:9092", set()),
        (
            "listeners=PLAINTEXT://:1\nadvertised.listeners=PLAINTEXT://:1",
            {"advertise", "security"},
        ),
    ],
)
def test_missing_settings_are_named(text, expected):
    assert missing(converted(text)) == expected


def test_broker_accepts_the_output_unless_something_is_missing():
    addresses = [":9092", "[::]:9092", "[::1]:0", "127.0.0.1:9092", "localhost:1", "h:9092", ""]
    for start, listen, advertise in itertools.product(
        [ALONE, "broker.id=2\n", ""], addresses, addresses
    ):
        found = converted(f"{start}listeners={listen}\nadvertised.listeners={advertise}")
        if missing(found) <= {"security"}:
            config = BrokerConfig(**found.settings, insecure=bool(missing(found)))
            check_advertised(config)
            assert config.voters or config.node_id == 1


def test_missing_setting_is_in_every_output(tmp_path):
    source, output = tmp_path / "server.properties", tmp_path / "broker.toml"
    source.write_text("broker.id=2")
    result = CliRunner().invoke(app, ["config", str(source), "--output", str(output), "-o", "json"])
    assert (result.exit_code, json.loads(result.stdout)[0]["complete"]) == (7, False)
    assert "missing (voters)" in result.stderr
    assert "# voters: " in output.read_text()


@pytest.mark.parametrize("key", ["message.max.bytes", "max.message.bytes"])
def test_batch_limit_is_reported(key):
    assert converted(f"{key}={99 * 2**20}").complete
    found = converted(f"{key}=209715200")
    assert not found.complete
    assert "99 MiB" in found.findings[0].reason
    assert 209_715_200 in found.settings.values()


@pytest.mark.parametrize(
    ("heading", "row"),
    [
        ("All configs for broker 1 are:", "  {}={} sensitive=false synonyms={{}}"),
        ("[2024-01-01 00:00:00,000] INFO KafkaConfig values: ", "\t{} = {}"),
        ("kafka-1  | INFO KafkaConfig values: ", "kafka-1  | \t{} = {}"),
    ],
)
def test_printed_null_means_not_set(heading, row):
    unset = ["broker.rack", "log.dirs", "log.retention.ms", "process.roles", "advertised.listeners"]
    values = dict.fromkeys(unset, "null") | {"log.dir": "/k", "log.retention.hours": 1}
    found = converted("\n".join([heading, *itertools.starmap(row.format, values.items())]))
    assert found.complete
    assert found.settings == {
        "data_dir": "/k-streambus",
        "default_retention_ms": 3_600_000,
        "auto_create_topics": True,
    }


def test_log_yields_each_configuration_once():
    log = (
        "INFO KafkaConfig values: \r\nother output\r\n\tlog.cleanup.policy = [compact, delete]\r\n"
    )
    log += "INFO RemoteLogManagerConfig values: \r\n\tother.key = 1\r\n"
    [section] = read_sections("f", 2 * log.encode(), print)
    assert [it.value for it in section.entries] == ["compact, delete"]


@pytest.mark.parametrize(
    ("text", "setting", "expected"),
    [
        ("log.retention.hours=1\nlog.retention.ms=${env:R}", "default_retention_ms", None),
        ("log.dirs=/a,/b\nlog.dir=/tmp/kafka-logs", "data_dir", None),
        ("node.id=-1\nbroker.id=3", "node_id", 3),
        ("advertised.listeners=PLAINTEXT://advertised-address-placeholder:1", "advertise", None),
    ],
)
def test_only_values_that_kafka_uses_are_written(text, setting, expected):
    assert converted(text).settings.get(setting) == expected


def test_tls_variables_of_images_are_known_and_stay_secret():
    finding = converted("KAFKA_SSL_KEY_CREDENTIALS=x").findings[0]
    assert (finding.fate, finding.given) == ("not supported", None)
