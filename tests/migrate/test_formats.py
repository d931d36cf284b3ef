"""Kubernetes resources are read as YAML, and no format is parsed as another."""

import json
import tomllib

import pytest
import yaml
from typer.testing import CliRunner

from streambus_migrate.cli import app

TOPICS = """\
apiVersion: kafka.strimzi.io/v1beta2
kind: KafkaTopic
metadata: {name: ledger, namespace: shop}
spec:
  topicName: Ledger_1
  partitions: 6
  replicas: 3
  config:
    cleanup.policy: [delete, compact]
    unclean.leader.election.enable: no
---
apiVersion: kafka.strimzi.io/v1
kind: KafkaTopic
metadata: {name: clicks}
spec:
  config:
    retention.ms: 6.048e+08  # a week
    retention.bytes: "1000"
    segment.ms: null
"""
CLUSTER = """\
apiVersion: kafka.strimzi.io/v1
kind: KafkaNodePool
metadata: {name: pool, labels: {strimzi.io/cluster: main}}
spec: {replicas: COUNT, roles: [controller, broker]}
---
apiVersion: kafka.strimzi.io/v1
kind: Kafka
metadata: {name: main}
spec:
  kafka:
    listeners: [{name: tls, port: 9093, tls: true, authentication: {secret: hunter2}}]
    config:
      auto.create.topics.enable: "false"
      listeners: PLAINTEXT://:9092
  zookeeper:
    config: {num.partitions: 9}
"""
MAP = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: kafka}\ndata:\n"
POD = "apiVersion: v1\nkind: Pod\nspec:\n  containers:\n  - env:\n"


@pytest.fixture
def run(tmp_path):
    def convert(text, *flags, name="input"):
        (tmp_path / name).write_bytes(text.encode())
        return CliRunner().invoke(app, ["config", str(tmp_path / name), "-o", "json", *flags])

    return convert


def topic_list():
    return {"apiVersion": "v1", "items": list(yaml.safe_load_all(TOPICS)), "kind": "List"}


@pytest.mark.parametrize(
    "text",
    [
        TOPICS,
        "\ufeff---\r\n" + TOPICS.replace("\n", "\r\n") + "---\r\n",
        yaml.safe_dump(topic_list()),
        json.dumps(topic_list(), indent="\t"),
        json.dumps(topic_list()["items"], separators=(",", ":")),
        TOPICS + "#" * 300_000,
    ],
    ids=["documents", "windows", "list", "json", "array", "large"],
)
def test_topics_stay_separate(run, text):
    result = run(text)
    assert result.exit_code == 0
    ledger, clicks = json.loads(result.stdout)
    assert ledger["topic"] == {"name": "Ledger_1", "partitions": 6, "replication_factor": 3}
    assert ledger["settings"] == {
        "cleanup_policy": "compact,delete",
        "unclean_leader_election": False,
    }
    assert clicks["settings"] == {"retention_ms": 604_800_000, "retention_bytes": 1000}


def test_one_resource_is_written(run, tmp_path):
    output = tmp_path / "topic.toml"
    assert "--resource" in run(TOPICS, "--output", str(output)).stderr
    assert run(TOPICS, "--output", str(output), "--resource", "ledger").exit_code == 0
    assert tomllib.loads(output.read_text())["cleanup_policy"] == "compact,delete"
    assert "topic create Ledger_1 --partitions 6 --replication-factor 3" in output.read_text()


@pytest.mark.parametrize("count", [1, 3])
def test_cluster_counts_its_pools_and_exposes_nothing(run, count):
    result = run(CLUSTER.replace("COUNT", str(count)))
    (found,) = json.loads(result.stdout)
    assert (result.exit_code, found["settings"]) == (7, {"auto_create_topics": False})
    assert ("missing (voters)" in result.stderr) == (count > 1)
    assert "hunter2" not in result.output


@pytest.mark.parametrize(
    ("text", "line"),
    [
        (MAP + "  server.properties: |\n    # no\n    auto.create.topics.enable=false\n", 7),
        (MAP + '  server.properties: "auto.create.topics.enable=false"', 5),
        (MAP + "  kafka.env: |\n    KAFKA_AUTO_CREATE_TOPICS_ENABLE=false\n", 6),
        (MAP + '  auto.create.topics.enable: "false"', 5),
        (MAP + '  KAFKA_CFG_AUTO_CREATE_TOPICS_ENABLE: "false"', 5),
        (POD + "    - {name: KAFKA_AUTO_CREATE_TOPICS_ENABLE, value: 'false'}\n"
         "    - {name: KAFKA_NODE_ID, valueFrom: {}}", 6),
        ('{"auto.create.topics.enable": false}', 1),
        ("auto.create.topics.enable: false", 1),
    ],
)  # fmt: skip
def test_setting_is_found_with_its_line(run, text, line):
    (found,) = json.loads(run(text).stdout)
    assert found["settings"] == {"auto_create_topics": False}
    assert found["findings"][0]["line"] == line


def test_skipped_parts_are_named(run):
    result = run(f"{TOPICS}---\n{MAP}  log4j.properties: log4j.rootLogger=INFO\n---\nkind: Secret")
    assert len(json.loads(result.stdout)) == 2
    assert "log4j.properties is a logging" in result.stderr
    assert "skipped: Secret" in result.stderr


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("kafka:\n  overrides:\n    num.partitions: 3\n", "helm template"),
        ("extraConfig: |\n  num.partitions=3\n", "helm template"),
        (TOPICS.replace('"1000"', "{{ .Values.size }}"), "template"),
        (TOPICS.replace("partitions: 6", "partitions: many"), ":6: a count"),
        (TOPICS.replace("kafka.strimzi.io", "example.org"), "not Strimzi's"),
        (TOPICS.replace("name: clicks", ""), "needs a name"),
        (CLUSTER.partition("---")[0], "with its Kafka resource"),
        ("{% if big %}\nnum.partitions=3\n{% endif %}", "template"),
        ("[kafka]\nnum.partitions = 3\n", "TOML"),
        ('<?xml version="1.0"?>\n<a>\nnum.partitions=3\n</a>', "XML"),
        ("log4j.rootLogger=INFO\nlog4j.appender.a=b\nlog.dir=/logs", "logging"),
        ("kafka {\n  num.partitions = 3\n}", "other text"),
        ("#!/bin/sh\ncat <<EOF\nnum.partitions=3\nEOF", "script"),
        ('{"num.partitions": 3', "not valid"),
        ("--- &a [*a]", "nested too deeply"),
    ],
)
def test_other_formats_are_refused_even_with_a_kind(run, text, problem):
    result = run(text, "--kind", "server")
    assert (result.exit_code, result.stdout) == (1, "")
    assert problem in result.stderr


def test_connect_worker_is_not_taken_for_a_consumer(run):
    assert "Kafka Connect" in run("group.id=connect\nkey.converter=a.B").stderr


@pytest.mark.parametrize(
    ("text", "exit_code", "message"),
    [
        ("server_properties = <<END\nnum.partitions = 3\nEND", 1, "a script"),
        ("docker run \\\n -e KAFKA_NODE_ID=1 image", 1, "a script"),
        ('{"Revision": 1, "ServerProperties": "YT1i"}', 1, "--describe --all"),
        ("apiVersion: v1\nkind: ConfigMap\ndata: {extra: num.partitions=3}", 0, "partitions = 3"),
    ],
)
def test_wrapped_properties_are_unwrapped_or_refused(text, exit_code, message, tmp_path):
    (tmp_path / "f").write_text(text)
    result = CliRunner().invoke(app, ["config", str(tmp_path / "f")])
    assert result.exit_code == exit_code
    assert message in result.output
