"""Topic settings through Kafka's APIs: a change is applied as in Kafka, or refused whole."""

from uuid import uuid4

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import alter_configs, create_topics, describe_configs
from streambus_protocol.kafka.messages import incremental_alter_configs as incremental
from tests.repository.conftest import ROOT
from tests.support.kafka_client import KafkaClient

TOPIC = 2
SET, DELETE, APPEND = range(3)
NO_LIMIT = str(2**63 - 1)


@pytest.fixture(scope="module")
def client():
    with EmbeddedBroker(kafka=True) as broker, KafkaClient(broker.kafka_address) as connected:
        yield connected


@pytest.fixture
def topic(client):
    name = uuid4().hex
    assert create(client, name, {"retention.ms": "1000"}).error_code == 0
    return name


def create(client, topic, settings):
    configs = tuple(create_topics.CreatableTopicConfig(*pair) for pair in settings.items())
    wanted = create_topics.CreatableTopic(topic, 1, 1, configs=configs)
    return client.ask(create_topics.CreateTopicsRequest((wanted,), 30_000), 7).topics[0]


def replace(client, topic, settings):
    configs = tuple(alter_configs.AlterableConfig(*pair) for pair in settings.items())
    resource = alter_configs.AlterConfigsResource(TOPIC, topic, configs)
    return client.ask(alter_configs.AlterConfigsRequest((resource,)), 2).responses[0]


def change(client, topic, *changes):
    configs = tuple(incremental.AlterableConfig(*one) for one in changes)
    resource = incremental.AlterConfigsResource(TOPIC, topic, configs)
    return client.ask(incremental.IncrementalAlterConfigsRequest((resource,)), 1).responses[0]


def update(client, topic, settings):
    return change(client, topic, *((name, SET, value) for name, value in settings.items()))


def described(client, topic):
    resource = describe_configs.DescribeConfigsResource(TOPIC, topic, None)
    (found,) = client.ask(describe_configs.DescribeConfigsRequest((resource,)), 4).results
    return {one.name: one.value for one in found.configs}


def test_one_setting_is_set_and_all_others_are_deleted(client, topic):
    """MirrorMaker 2 syncs a topic this way, also from a Kafka with settings unknown here."""
    lines = (ROOT / "tests/migrate/data/kafka-3.9-topic-keys.txt").read_text().splitlines()
    names = {line for line in lines if not line.startswith("#")} | {"setting.of.a.later.kafka"}
    deletions = [(name, DELETE, None) for name in sorted(names - {"retention.ms"})]
    before = described(client, topic)
    assert update(client, topic, {"retention.bytes": "5000"}).error_code == 0
    assert change(client, topic, ("retention.ms", SET, "-1"), *deletions).error_code == 0
    assert described(client, topic) == before | {"retention.ms": "-1"}


def test_deleting_an_unset_setting_needs_the_topic(client, topic):
    deletion = ("follower.replication.throttled.replicas", DELETE, None)
    before = described(client, topic)
    assert change(client, topic, deletion).error_code == 0
    assert described(client, topic) == before
    assert change(client, "absent", deletion).error_code == Code.UNKNOWN_TOPIC_OR_PARTITION


@pytest.mark.parametrize("name", ["retention_ms", "schema_validation"])
def test_deleting_by_a_native_name_is_refused(client, topic, name):
    assert change(client, topic, (name, DELETE, None)).error_code == Code.INVALID_CONFIG


@pytest.mark.parametrize("call", [create, replace, update])
def test_no_op_values_are_accepted(client, topic, call):
    name = uuid4().hex if call is create else topic
    settings = {
        "retention.ms": "-1",
        "remote.storage.enable": " False",
        "remote.log.copy.disable": "false",
        "local.retention.bytes": "-2",
        "local.retention.ms": "60000",
        "leader.replication.throttled.replicas": "",
        "message.timestamp.after.max.ms": NO_LIMIT,
        "message.timestamp.before.max.ms": NO_LIMIT,
        "unclean.leader.election.enable": "false",
    }
    assert call(client, name, settings).error_code == 0
    assert described(client, name)["retention.ms"] == "-1"


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("message.timestamp.before.max.ms", "3600000"),
        ("message.timestamp.after.max.ms", "3600000"),
        ("message.timestamp.difference.max.ms", "0"),
        ("remote.storage.enable", "true"),
        ("unclean.leader.election.enable", "true"),
        ("leader.replication.throttled.replicas", "*"),
        ("max.decompressed.message.bytes", "1000"),
        ("retention.msec", "1"),
    ],
)
def test_unsupported_value_refuses_the_whole_change(client, topic, name, value):
    before, new = described(client, topic), uuid4().hex
    for call, target in ((create, new), (replace, topic), (update, topic)):
        refusal = call(client, target, {"retention.ms": "5", name: value})
        assert refusal.error_code == Code.INVALID_CONFIG
        assert name in refusal.error_message
    assert described(client, topic) == before
    assert described(client, new) == {}


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("cleanup.policy", "compact, delete", "delete,compact"),
        ("cleanup.policy", " delete , compact", "delete,compact"),
        ("cleanup.policy", "compact,compact", "compact"),
        ("message.timestamp.type", "LogAppendTime ", "LogAppendTime"),
    ],
)
def test_values_are_parsed_as_in_kafka(client, topic, name, value, expected):
    assert update(client, topic, {name: value}).error_code == 0
    assert described(client, topic)[name] == expected


@pytest.mark.parametrize(("name", "operation"), [("retention.ms", SET), ("cleanup.policy", APPEND)])
def test_missing_value_does_not_reset_a_setting(client, topic, name, operation):
    before = described(client, topic)
    assert change(client, topic, (name, operation, None)).error_code == Code.INVALID_REQUEST
    assert described(client, topic) == before
