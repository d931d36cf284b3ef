"""``KAFKA_*`` variables convert as the properties that they stand for."""

import subprocess
import sys
import tomllib

import pytest

from streambus_migrate.config.conversion import convert
from streambus_migrate.config.kinds import detect_table
from streambus_migrate.config.report import as_json
from streambus_migrate.config.sources import read_sections
from streambus_migrate.errors import NotPropertiesError

EXPECTED = {"node_id": 2, "default_partitions": 3, "auto_create_topics": True}
COMPOSE = """\
x-common: &common
  KAFKA_NUM_PARTITIONS: 3
  KAFKA_NODE_ID: 9
services:
  one:
    environment:
      KAFKA_NODE_ID: 2
      <<: *common
      KAFKA_HEAP_OPTS: -Xmx1G
      CLUSTER_ID: abc
  two:
    environment:
      - KAFKA_CFG_NODE_ID=2
      - "KAFKA_CFG_NUM_PARTITIONS=3"
      - KAFKA_NUM_PARTITIONS=7
  ui:
    environment: {KAFKA_CLUSTERS_0_NAME: local, KAFKA_PORT: 9092}
"""


def converted(text):
    return [
        convert(each, detect_table("f", each)) for each in read_sections("f", text.encode(), print)
    ]


@pytest.mark.parametrize(
    "text",
    [
        "KAFKA_BROKER_ID=2\nKAFKA_NUM_PARTITIONS=3",
        "\ufeffKAFKA_CFG_NODE_ID=2\r\n\r\nKAFKA_CFG_NUM_PARTITIONS=3 # three\r\nTZ=UTC\r\n",
        '# broker\nexport KAFKA_NODE_ID=\'2\'\nKAFKA_OPTS="-Da\n-Db"\nKAFKA_NUM_PARTITIONS="3"\n',
        COMPOSE,
    ],
)
def test_forms_give_the_same_settings(text):
    found = [(each.settings, each.complete) for each in converted(text)]
    assert found == [(EXPECTED, True)] * (2 if text is COMPOSE else 1)


@pytest.mark.parametrize("value", ["=$RACK", "=${RACK:-a}", "", '="open'])
def test_a_value_that_is_not_known_is_reported_with_its_line(value):
    (found,) = converted(f"KAFKA_NODE_ID=2\nKAFKA_BROKER_RACK{value}\n")
    assert "rack" not in found.settings
    assert [each.line for each in found.findings if each.fate.lost] == [2]


def test_a_protected_listener_stays_closed_and_secrets_stay_hidden():
    (found,) = converted(
        "KAFKA_LISTENERS=IN://:9092\nKAFKA_LISTENER_SECURITY_PROTOCOL_MAP=IN:SASL_SSL\n"
        "KAFKA_LISTENER_NAME_IN_SCRAM___SHA___256_SASL_JAAS_CONFIG=hunter2\n"
        "KAFKA_OPTS=-Dx=hunter2\nKAFKA_CLIENT_PASSWORDS=hunter2\n"
    )
    report = as_json([("f", found)])
    assert "listen" not in found.settings
    assert "listener.name.in.scram-sha-256.sasl.jaas.config" in report
    assert "hunter2" not in report


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("services:\n  a: [", "not valid YAML"),
        ("services:\n  a:\n    env_file: kafka.env\n", "env_file"),
        ("services:\n  a: &a\n    <<: *a\n", "nested too deeply"),
        (
            "a0: &a0 {k: v}\n"
            + "".join(f"a{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(40))
            + "services:\n  a: *a40\n",
            "aliases",
        ),
    ],
)
def test_unusable_compose_files_are_refused(text, problem):
    with pytest.raises(NotPropertiesError, match=problem):
        converted(text)


def test_properties_are_not_mistaken_for_variables():
    (section,) = read_sections("f", b"broker.id=1\nKAFKA_OPTS=x\n", print)
    assert [entry.key for entry in section.entries] == ["broker.id", "KAFKA_OPTS"]


def test_one_service_is_written(tmp_path):
    (tmp_path / "compose.yaml").write_text(COMPOSE, encoding="utf-16")
    command = [sys.executable, "-m", "streambus_client", "migrate", "config", "compose.yaml"]
    done = subprocess.run([*command, "--service=two", "--output=b.toml"], cwd=tmp_path, check=False)
    assert done.returncode == 7, "two brokers need voters"
    assert tomllib.loads((tmp_path / "b.toml").read_text()) == EXPECTED


@pytest.mark.parametrize("text", [COMPOSE, "# broker\nKAFKA_NODE_ID=2\n"])
def test_cr_line_ends_do_not_hide_the_format(text):
    assert converted(text.replace("\n", "\r")) == converted(text)
