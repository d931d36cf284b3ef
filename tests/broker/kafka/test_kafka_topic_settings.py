"""Settings through Kafka's APIs: a change is applied as in Kafka, or refused whole."""

import time
from contextlib import ExitStack
from uuid import uuid4

import pytest

from streambus_broker.controller import commands
from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin
from streambus_protocol import Codec
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka import encode_record_batch
from streambus_protocol.kafka.messages import alter_configs, create_topics, describe_configs
from streambus_protocol.kafka.messages import incremental_alter_configs as incremental
from streambus_protocol.kafka.messages.consumer_group_heartbeat import ConsumerGroupHeartbeatRequest
from streambus_protocol.kafka.messages.find_coordinator import FindCoordinatorRequest
from tests.repository.conftest import ROOT
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

TOPIC, BROKER, GROUP = 2, 4, 32
SET, DELETE, APPEND, SUBTRACT = range(4)
NO_LIMIT = str(2**63 - 1)


@pytest.fixture(scope="module")
def broker():
    with EmbeddedBroker(kafka=True) as started:
        yield started


@pytest.fixture(scope="module")
def client(broker):
    with KafkaClient(broker.kafka_address) as connected:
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


def change(client, topic, *changes, kind=TOPIC):
    configs = tuple(incremental.AlterableConfig(*one) for one in changes)
    resource = incremental.AlterConfigsResource(kind, topic, configs)
    return client.ask(incremental.IncrementalAlterConfigsRequest((resource,)), 1).responses[0]


def update(client, topic, settings):
    return change(client, topic, *((name, SET, value) for name, value in settings.items()))


def described(client, topic, kind=TOPIC):
    resource = describe_configs.DescribeConfigsResource(kind, topic, None)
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


def produce(client, topic, value=b"v", ahead_ms=(0,), codec=Codec.NONE):
    batch = encode_record_batch(
        [value] * len(ahead_ms), base_timestamp_ms=int(time.time() * 1000),
        timestamp_deltas=list(ahead_ms), codec=codec,
    )  # fmt: skip
    return client.produce(topic, batch)


def test_described_settings_create_an_equal_topic(client, topic):
    settings, copy = described(client, topic), uuid4().hex
    assert len(settings) == 37
    created = create(client, copy, settings)
    assert {each.name: each.value for each in created.configs} == settings
    assert described(client, copy) == settings


def test_unfinalized_cluster_accepts_what_the_earlier_release_did(monkeypatch):
    monkeypatch.setattr(commands, "LEVEL_MAX", 4)
    tuning = {"segment.ms": "5", "preallocate": "true", "unclean.leader.election.enable": "false"}
    with EmbeddedBroker(kafka=True) as old, KafkaClient(old.kafka_address) as client:
        assert create(client, "t", tuning).error_code == 0
        assert replace(client, "t", {"cleanup.policy": "delete,compact"}).error_code == 0
        assert old.broker.node.state.topics["t"].overrides == {"cleanup_policy": "compact,delete"}
        assert "level 5" in update(client, "t", {"max.message.bytes": "20000000"}).error_message
        deletion = ("leader.replication.throttled.rate", DELETE, None)
        assert change(client, "1", deletion, kind=BROKER).error_code == 0


def test_native_change_replaces_kafkas_spelling(broker, client, topic):
    assert update(client, topic, {"cleanup.policy": "delete,compact"}).error_code == 0
    with Admin(broker.address) as admin:
        admin.alter_topic(topic, config={"cleanup_policy": "compact"})
    assert described(client, topic)["cleanup.policy"] == "compact"


@pytest.mark.parametrize(
    ("settings", "refused"),
    [
        ({}, [2]),
        ({"message.timestamp.before.max.ms": "600000"}, [1, 2]),
        ({"message.timestamp.after.max.ms": NO_LIMIT}, []),
        ({"message.timestamp.type": "LogAppendTime"}, []),
    ],
)
def test_timestamp_limits_name_the_records(client, topic, settings, refused):
    assert update(client, topic, settings).error_code == 0
    result = produce(client, topic, ahead_ms=(0, -7_200_000, 7_200_000))
    assert result.error_code == (Code.INVALID_TIMESTAMP if refused else 0)
    assert [each.batch_index for each in result.record_errors] == refused


@pytest.mark.parametrize(
    ("settings", "size", "codec", "code"),
    [
        ({}, 1_048_516, Codec.NONE, 0),  # a batch of 1,048,588 bytes
        ({}, 1_048_517, Codec.NONE, Code.MESSAGE_TOO_LARGE),
        ({"max.message.bytes": "1048576"}, 1_048_516, Codec.NONE, Code.MESSAGE_TOO_LARGE),
        ({}, 17_000_000, Codec.NONE, Code.MESSAGE_TOO_LARGE),
        ({"max.message.bytes": "20971520"}, 17_000_000, Codec.NONE, 0),
        ({}, 5_000_000, Codec.GZIP, 0),
        ({}, 17_000_000, Codec.GZIP, Code.MESSAGE_TOO_LARGE),
        ({"compression.type": "uncompressed"}, 5_000_000, Codec.GZIP, Code.MESSAGE_TOO_LARGE),
        ({"max.decompressed.message.bytes": "1000"}, 2_000, Codec.GZIP, Code.INVALID_RECORD),
    ],
)
def test_size_limits(client, topic, settings, size, codec, code):
    assert replace(client, topic, settings).error_code == 0
    assert produce(client, topic, bytes(size), codec=codec).error_code == code
    assert [len(each.values[0]) for each in client.read(topic)] == ([] if code else [size])


@pytest.mark.parametrize("name", ["", "1"])
def test_broker_setting_is_the_default_of_topics(client, topic, name):
    key = "message.max.bytes"
    refusal = change(client, name, (key, SET, "500"), ("node.id", SET, "2"), kind=BROKER)
    assert refusal.error_code == Code.INVALID_REQUEST
    assert described(client, "1", BROKER)[key] == "1048588"
    assert change(client, name, (key, SET, "500"), kind=BROKER).error_code == 0
    assert described(client, name, BROKER)[key] == "500"
    assert described(client, topic)["max.message.bytes"] == "500"
    assert produce(client, topic, bytes(600)).error_code == Code.MESSAGE_TOO_LARGE
    assert change(client, name, (key, DELETE, None), kind=BROKER).error_code == 0
    assert produce(client, topic, bytes(600)).error_code == 0


def test_group_setting_reaches_members_and_the_native_admin(broker, client, topic):
    key = "consumer.heartbeat.interval.ms"
    for refused in ((key, SET, "10"), ("streams.num.standby.replicas", SET, "1")):
        assert change(client, "g", refused, kind=GROUP).error_code == Code.INVALID_CONFIG
    assert change(client, "g", (key, SET, "7000"), kind=GROUP).error_code == 0
    assert described(client, "g", GROUP)[key] == "7000"
    with Admin(broker.address) as admin:
        found = admin.alter_group_settings("g")
    assert [each.value for each in found if each.source == "group"] == ["7000"]
    join = ConsumerGroupHeartbeatRequest(
        "g", "m", 0, rebalance_timeout_ms=1000, subscribed_topic_names=(topic,), topic_partitions=()
    )
    client.ask(FindCoordinatorRequest("g"), 3)
    wait_until(lambda: client.ask(join, 1).heartbeat_interval_ms == 7000, "the member has joined")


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
        ("message.timestamp.before.max.ms", "-1"),
        ("segment.ms", "soon"),
        ("message.timestamp.difference.max.ms", "0"),
        ("remote.storage.enable", "true"),
        ("unclean.leader.election.enable", "yes"),
        ("retention.bytes", "1GiB"),
        ("max.decompressed.message.bytes", "0"),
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
        ("cleanup.policy", "compact, delete", "compact,delete"),
        ("cleanup.policy", "", ""),
        ("retention.bytes", "-7", "-7"),
        ("segment.bytes", "+52428800", "52428800"),
        ("min.cleanable.dirty.ratio", ".0001", "1.0E-4"),
        ("max.message.bytes", "2147483647", "2147483647"),
        ("leader.replication.throttled.replicas", "0:1, 1:1", "0:1,1:1"),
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


def test_concurrent_list_operations_all_take_effect(broker, client, topic):
    key, items = "leader.replication.throttled.replicas", [f"0:{each}" for each in range(6)]
    with ExitStack() as stack:
        others = [stack.enter_context(KafkaClient(broker.kafka_address)) for _ in items]
        for operation, expected in ((APPEND, items), (SUBTRACT, [""])):
            for other, item in zip(others, items, strict=True):
                configs = (incremental.AlterableConfig(key, operation, item),)
                resource = incremental.AlterConfigsResource(TOPIC, topic, configs)
                other.send(incremental.IncrementalAlterConfigsRequest((resource,)), 1)
            assert {each.receive().responses[0].error_code for each in others} == {0}
            assert sorted(described(client, topic)[key].split(",")) == expected


def test_append_to_an_inherited_policy_does_not_enable_deletion(client, topic):
    key = "log.cleanup.policy"
    assert change(client, "", (key, SET, "compact"), kind=BROKER).error_code == 0
    assert change(client, "1", (key, APPEND, "compact"), kind=BROKER).error_code == 0
    assert described(client, topic)["cleanup.policy"] == "compact"
    for name in ("", "1"):
        assert change(client, name, (key, DELETE, None), kind=BROKER).error_code == 0


def test_min_insync_replicas_is_set_for_all_brokers_only(client, topic):
    key = "min.insync.replicas"
    assert change(client, "1", (key, SET, "2"), kind=BROKER).error_code == Code.INVALID_REQUEST
    for operation, value in ((SET, "2"), (DELETE, None)):
        assert change(client, "", (key, operation, value), kind=BROKER).error_code == 0
        assert described(client, "", BROKER).get(key) == value
        assert described(client, "1", BROKER)[key] == (value or "1")
        assert described(client, topic)[key] == (value or "1")


def test_a_broker_describes_the_settings_that_tools_read(client):
    wanted = {
        "advertised.listeners", "auto.create.topics.enable", "default.replication.factor",
        "delete.topic.enable", "log.cleanup.policy", "log.dirs", "log.retention.ms",
        "num.partitions", "transaction.max.timeout.ms",
    }  # fmt: skip
    assert wanted <= described(client, "1", BROKER).keys()


def test_the_offsets_topic_is_described_as_compacted(client):
    wait_until(lambda: not client.ask(FindCoordinatorRequest("g"), 3).error_code)
    assert described(client, "__consumer_offsets")["cleanup.policy"] == "compact"
