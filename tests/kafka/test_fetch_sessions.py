"""Kafka's clients keep one fetch session while they read a topic of many partitions."""

from __future__ import annotations

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.kafka.fetch_session import ImplicitSession, IncrementalSession
from tests.broker.raw import RawClient
from tests.kafka.conftest import WAIT_S_MAX, Program, java
from tests.support.kafka import needs_toolchains
from tests.support.waiting import wait_until

PARTITIONS = 150


@pytest.fixture
def running():
    with EmbeddedBroker(kafka=True) as embedded:
        with RawClient(embedded.address) as client:
            client.create_topic("t", PARTITIONS)
        yield embedded


def check(running, kind, received):
    """Write one record at a time; ``received`` returns all values that were read so far."""
    values, sessions = [], []
    with RawClient(running.address) as writer:
        for number in range(30):
            values.append(b"%d" % number)
            writer.produce("t", values[-1], partition=number * 20 % PARTITIONS)
            wait_until(lambda: received() == values, "the record", WAIT_S_MAX)
            sessions += running.broker.node.consumer_sessions.sessions
    assert sessions[-20:] == [sessions[-1]] * 20
    assert isinstance(sessions[-1], kind)


@needs_toolchains
def test_java(running, tmp_path):
    command = (
        *java(), "org.apache.kafka.tools.VerifiableConsumer", "--topic", "t", "--group-id", "g",
        "--bootstrap-server", running.kafka_address, "--reset-policy", "earliest", "--verbose",
    )  # fmt: skip
    program = Program(tmp_path / "consumer.log", command)

    def received():
        return [event["value"].encode() for event in program.events("record_data")]

    try:
        check(running, IncrementalSession, received)
    finally:
        program.kill()


def test_kafka_python(running):
    values = []
    consumer = pytest.importorskip("kafka").KafkaConsumer(
        "t", bootstrap_servers=running.kafka_address, auto_offset_reset="earliest"
    )

    def received():
        values.extend(one.value for some in consumer.poll(100).values() for one in some)
        return values

    try:
        check(running, IncrementalSession, received)
    finally:
        consumer.close()


def test_librdkafka(running):
    values, settings = [], {"group.id": "g", "auto.offset.reset": "earliest"}
    settings["bootstrap.servers"] = running.kafka_address
    consumer = pytest.importorskip("confluent_kafka").Consumer(settings)
    consumer.subscribe(["t"])

    def received():
        values.extend(one.value() for one in consumer.consume(1, 0.1))
        return values

    try:
        check(running, ImplicitSession, received)
    finally:
        consumer.close()
