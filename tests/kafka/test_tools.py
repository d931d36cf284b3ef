"""Kafka's ``kafka-*.sh`` tools, unchanged, on three brokers; the access tools on one with TLS."""

from __future__ import annotations

import json
import re
import shlex
from contextlib import ExitStack

import pytest

from streambus_broker.embedded import EmbeddedBroker
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates
from tests.kafka.conftest import ON_REQUEST, WAIT_S_MAX, Site, java, run
from tests.kafka.stock_tools import TOOLS

pytestmark = ON_REQUEST


def run_tool(line: str, *connection: str, folder=None, text: str = "") -> str:
    """Run ``kafka-LINE``; return its output with single spaces between words."""
    name, *arguments = shlex.split(line)
    at = len(arguments) if name == "cluster" else 0  # its options follow the subcommand
    arguments[at:at] = connection
    output = run(*java(), TOOLS[name], *arguments, folder=folder, text=text)
    assert not re.search(r"Exception|^Error", output, re.MULTILINE), output  # some still exit 0
    return " ".join(output.split())


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with ExitStack() as stack:
        site = Site(stack, tmp_path_factory.mktemp("tools"), 3, "--broker-timeout-ms", "30000")
        for value in site.next_values(10):
            site.producer.send("input", value.encode(), partition=0)
        yield site


@pytest.fixture
def tool(site):
    def call(line: str, text: str = "") -> str:
        return run_tool(line, "--bootstrap-server", site.kafka, folder=site.folder, text=text)

    return call


@pytest.fixture
def secured_tool(tmp_path):
    certificates = Certificates(tmp_path)
    certificates.user("admin")
    files = tmp_path / "user-admin"
    keystore, properties = tmp_path / "admin.pem", tmp_path / "admin.properties"
    keystore.write_text((files / "client.key").read_text() + (files / "client.crt").read_text())
    properties.write_text(
        "security.protocol=SSL\n"
        f"ssl.truststore.type=PEM\nssl.truststore.location={files / 'ca.crt'}\n"
        f"ssl.keystore.type=PEM\nssl.keystore.location={keystore}\n"
    )
    config = config_for(
        tmp_path / "data", security=certificates.broker(1), kafka_listen="127.0.0.1:0"
    )
    with EmbeddedBroker(config) as broker:
        connection = ("--bootstrap-server", broker.kafka_address, "--command-config", properties)
        yield lambda line: run_tool(line, *map(str, connection))


def write_plan(site: Site, **partition) -> None:
    (site.folder / "plan.json").write_text(json.dumps({"version": 1, "partitions": [partition]}))


def test_topics(tool) -> None:
    tool("topics --create --topic placed --replica-assignment 3:1 --config segment.ms=600000")
    tool("topics --alter --topic placed --partitions 2 --replica-assignment 3:1,3:2")
    described = tool("topics --describe --topic placed")
    assert re.findall(r"Replicas: (\S+)", described) == ["3,1", "3,2"]
    assert "segment.ms=600000" in described
    tool("topics --delete --topic placed")
    assert "placed" not in tool("topics --list")


@pytest.mark.parametrize(
    ("entity", "setting"),
    [
        ("topics --entity-name output", "min.cleanable.dirty.ratio=0.1"),
        ("groups --entity-name tuned", "consumer.session.timeout.ms=50000"),
        ("brokers --entity-name 2", "leader.replication.throttled.rate=1000000"),
        ("clients --entity-name app", "consumer_byte_rate=1000000"),
    ],
)
def test_configs(tool, entity: str, setting: str) -> None:
    command = f"configs --entity-type {entity}"
    tool(f"{command} --alter --add-config {setting}")
    assert setting in tool(f"configs --entity-type {entity.split()[0]} --describe")
    tool(f"{command} --alter --delete-config {setting.partition('=')[0]}")
    assert setting not in tool(f"{command} --describe")


def test_configs_of_users(secured_tool) -> None:
    alter = "configs --entity-type users --entity-name a@example.com --alter --add-config"
    secured_tool(f"{alter} SCRAM-SHA-512=[password=secret]")
    secured_tool(f"{alter} producer_byte_rate=1000000")
    described = secured_tool("configs --entity-type users --describe")
    assert "SCRAM-SHA-512=iterations=4096" in described
    assert "producer_byte_rate=1000000" in described


def test_acls(secured_tool) -> None:
    roles = "--allow-principal User:bob --producer --consumer --topic pay --group g"
    secured_tool(f"acls --add {roles}")
    secured_tool("acls --add --deny-principal User:CN=app --topic pay")
    assert secured_tool("acls --list").count("principal=User:bob") == 5
    secured_tool(f"acls --remove --force {roles}")
    assert re.findall(r"\(principal.*?\)", secured_tool("acls --list")) == [
        "(principal=User:CN=app, host=*, operation=ALL, permissionType=DENY)"
    ]


def test_reassign_partitions_and_leader_election(site: Site, tool) -> None:
    tool("topics --create --topic moved --replica-assignment 1:2")
    site.producer.send("moved", b"kept")
    (site.folder / "topics.json").write_text('{"version": 1, "topics": [{"topic": "moved"}]}')
    generate = "--generate --topics-to-move-json-file topics.json --broker-list 1,3"
    assert "Proposed partition reassignment" in tool(f"reassign-partitions {generate}")
    write_plan(site, topic="moved", partition=0, replicas=[3, 1])
    reassign = "reassign-partitions --reassignment-json-file plan.json"
    assert "Successfully started" in tool(f"{reassign} --execute --throttle 1000000")
    site.wait(
        lambda: "No partition reassignments" in tool("reassign-partitions --list"), "the move"
    )
    assert "is completed" in tool(f"{reassign} --verify")
    tool("leader-election --election-type preferred --all-topic-partitions")
    described = tool("topics --describe --topic moved")
    assert "Leader: 3 Replicas: 3,1" in described
    assert "throttled" not in described


def test_console_producer_delete_records_and_get_offsets(site: Site, tool) -> None:
    site.admin.create_topic("trimmed", partitions=1)
    tool("console-producer --topic trimmed", text="x\ny\nz\n")
    write_plan(site, topic="trimmed", partition=0, offset=2)
    assert "low_watermark: 2" in tool("delete-records --offset-json-file plan.json")
    assert tool("get-offsets --topic trimmed --time earliest") == "trimmed:0:2"


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_console_consumer_and_groups(site: Site, tool, protocol: str) -> None:
    member = f"--group {protocol} --command-property group.protocol={protocol}"
    read = tool(f"console-consumer --topic input --from-beginning --max-messages 10 {member}")
    assert read.split() == site.fed
    assert f"{protocol} {protocol.title()} consumer" in tool("groups --list")
    groups = f"consumer-groups --group {protocol}"
    tool(f"{groups} --reset-offsets --topic input:0 --shift-by -4 --execute")
    assert f"{protocol} input 0 6 10 4" in tool(f"{groups} --describe")
    assert "Successful" in tool(f"{groups} --delete-offsets --topic input")
    assert "successful" in tool(f"{groups} --delete")


def test_streams_application_reset(site: Site, tool) -> None:
    site.admin.create_topic("app-KSTREAM-AGGREGATE-STATE-STORE-0000000001-changelog")
    tool("consumer-groups --group app --reset-offsets --topic input --to-latest --execute")
    tool("streams-application-reset --application-id app --input-topics input")
    assert "app input 0 0 10 10" in tool("consumer-groups --group app --describe")
    assert "changelog" not in tool("topics --list")


@pytest.mark.parametrize(
    ("name", "command"),
    [
        ("aborted", "abort --topic aborted --partition 0 --start-offset 0"),
        ("terminated", "forceTerminateTransaction --transactionalId terminated"),
    ],
)
def test_transactions(site: Site, tool, name: str, command: str) -> None:
    site.admin.create_topic(name, partitions=1)
    writer = pytest.importorskip("confluent_kafka").Producer(
        {
            "bootstrap.servers": site.kafka,
            "transactional.id": name,
            "transaction.timeout.ms": 900_000,
        }
    )
    writer.init_transactions(WAIT_S_MAX)
    writer.begin_transaction()
    writer.produce(name, b"open")
    writer.flush(WAIT_S_MAX)
    producers = f"transactions describe-producers --topic {name} --partition 0"
    assert tool(producers).endswith(" 0")  # where the open transaction starts
    tool(f"transactions {command}")
    assert tool(producers).endswith(" None")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("broker-api-versions", r"Produce\(0\): 0 to 13"),
        ("cluster cluster-id", r"Cluster ID: \S{22}$"),
        ("cluster list-endpoints", r"(\d 127.0.0.1 .*){3}"),
        ("configs --entity-type brokers --entity-name 1 --describe --all", r"broker.id=1 "),
        ("features describe", r"transaction.version .*? FinalizedVersionLevel: 2"),
        ("log-dirs --describe --topic-list input", r'("partition":"input-0","size":[1-9].*){3}'),
        ("metadata-quorum describe --status", r"LeaderId: [123] "),
        ("metadata-quorum describe --replication --human-readable", r"Leader( .* Follower){2}"),
        ("verifiable-producer --topic output --max-messages 10", r'"acked":10'),
        ("verifiable-consumer --topic input --group-id v --max-messages 10", r'"offset":10'),
        ("producer-perf-test --topic output --num-records 50 --record-size 9 --throughput -1",
         "50 records sent"),
        ("consumer-perf-test --topic input --num-records 10 --timeout 600000", r", 10, "),
        ("e2e-latency --topic echo --num-records 10 --producer-acks all --record-size 9",
         "Avg latency"),
    ],
    ids=lambda value: value.split()[0],
)  # fmt: skip
def test_report(tool, line: str, expected: str) -> None:
    output = tool(line)
    assert re.search(expected, output), output


def test_replica_verification(site: Site) -> None:
    options = ("--topics-include", "input", "--time", "-2", "--report-interval-ms", "500")
    program = site.start(
        *java(), TOOLS["replica-verification"], "--broker-list", site.kafka, *options
    )
    site.wait(lambda: "max lag is" in program.log.read_text(), "a report")
    program.kill()
    assert "max lag is 0 " in program.log.read_text()
