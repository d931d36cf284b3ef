"""Kafka's clients read committed offsets from ``__consumer_offsets``, as lag monitors do."""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient, ConfigResource

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Consumer, Producer
from streambus_protocol import COORDINATION_PARTITIONS, coordination_partition
from streambus_protocol.kafka.messages.fetch import FetchPartition, FetchRequest, FetchTopic
from tests.broker.conftest import config_for
from tests.support.kafka_client import KafkaClient

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

TOPIC = "__consumer_offsets"
OFFSET_KEY, GROUP_KEY = b"\0\1\0\1g\0\1t\0\0\0\0", b"\0\2\0\1g"
COMMITS = 60  # more than one fetch returns
WAIT_S_MAX = 60


@pytest.fixture
def running(tmp_path: Path) -> Iterator[EmbeddedBroker]:
    """A broker on which a native group has committed after each record, and left."""
    with EmbeddedBroker(config_for(tmp_path, kafka_listen="127.0.0.1:0")) as broker:
        with Admin(broker.address) as admin, Producer(broker.address) as producer:
            admin.create_topic("t", partitions=1)
            producer.submit_many("t", [b"v"] * COMMITS).result()
        with Consumer(broker.address, "t", group="g", start="earliest", commit="manual") as reader:
            for _ in range(COMMITS):
                assert reader.poll(1, timeout=WAIT_S_MAX)
                reader.commit()
        yield broker


def records(broker: EmbeddedBroker) -> list[tuple[bytes, bytes | None]]:
    """Read the group's partition to its end, which may lie behind a gap."""
    settings = {"group.id": "monitor", "enable.partition.eof": True, "enable.auto.commit": False}
    found = []
    with confluent_kafka.Consumer(settings | {"bootstrap.servers": broker.kafka_address}) as reader:
        where = (TOPIC, coordination_partition("g"), confluent_kafka.OFFSET_BEGINNING)
        reader.assign([confluent_kafka.TopicPartition(*where)])
        while not (message := reader.poll(WAIT_S_MAX)).error():
            found.append((message.key(), message.value()))
        assert message.error().code() == confluent_kafka.KafkaError._PARTITION_EOF
    return found


def test_commits_and_deletions_appear_in_kafka_format(running: EmbeddedBroker) -> None:
    found = records(running)
    assert {key for key, _ in found} == {OFFSET_KEY}
    offsets = [struct.unpack(">hqihq", value)[1] for _, value in found if value]
    assert offsets == sorted(offsets)
    assert set(offsets) >= set(range(1, COMMITS + 1))
    with Admin(running.address) as admin:
        admin.delete_group("g")
    assert dict(records(running)) == {OFFSET_KEY: None, GROUP_KEY: None}


def test_a_fetch_does_not_wait_for_more_bytes_than_the_view_gives(running: EmbeddedBroker) -> None:
    assert running.broker is not None
    partition = FetchPartition(coordination_partition("g"), partition_max_bytes=1 << 20)
    topics = (FetchTopic(TOPIC, partitions=(partition,)),)
    with KafkaClient(running.kafka_address or "") as client:
        waited = running.broker.handlers.fetch.delayed_count
        response = client.ask(FetchRequest(max_wait_ms=1000, min_bytes=5000, topics=topics), 12)
    assert response.responses[0].partitions[0].records
    assert running.broker.handlers.fetch.delayed_count == waited


def test_a_pattern_that_the_broker_resolves_finds_the_topic(running: EmbeddedBroker) -> None:
    settings = {
        "bootstrap.servers": running.kafka_address, "group.id": "monitor",
        "group.protocol": "consumer", "auto.offset.reset": "earliest",
    }  # fmt: skip
    with confluent_kafka.Consumer(settings) as reader:
        reader.subscribe(["^__consumer.*"])
        message = reader.poll(WAIT_S_MAX)
        assert (message.error(), message.topic()) == (None, TOPIC)


def test_the_topic_is_listed_and_described_but_not_changed(running: EmbeddedBroker) -> None:
    settings = {"bootstrap.servers": running.kafka_address}
    admin = AdminClient(settings)
    topics = admin.list_topics(timeout=WAIT_S_MAX).topics
    assert set(topics) == {"t", TOPIC}
    assert len(topics[TOPIC].partitions) == COORDINATION_PARTITIONS
    [described] = admin.describe_configs([ConfigResource("topic", TOPIC)]).values()
    assert described.result()["retention.ms"].value == "-1"
    with pytest.raises(confluent_kafka.KafkaException, match="INVALID_REQUEST"):
        admin.delete_topics([TOPIC])[TOPIC].result()
    errors = []
    producer = confluent_kafka.Producer(settings)
    producer.produce(TOPIC, b"forged", on_delivery=lambda error, _: errors.append(error))
    producer.flush(WAIT_S_MAX)
    assert [error.name() for error in errors] == ["INVALID_REQUEST"]
