"""Clients that run on while a real broker is restored or repaired at their address."""

import shutil
from contextlib import closing
from dataclasses import replace

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Consumer, Producer, TopicPartition
from streambus_client.errors import ClientError
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages import offset_for_leader_epoch as epochs
from streambus_storage import repair
from tests.broker.conftest import config_for
from tests.support.backups import ran, saved
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

kafka = pytest.importorskip("confluent_kafka")

LOST = [b"to be lost %d" % number for number in range(3)]
NEW = [b"new %d" % number for number in range(10)]
WAIT_S_MAX = 60


class KafkaPrograms:
    """An idempotent producer and a group member."""

    def __init__(self, broker):
        common = {"bootstrap.servers": broker.kafka_address, "log_level": 0}
        common |= {"reconnect.backoff.max.ms": 100, "topic.metadata.refresh.interval.ms": 500}
        self.producer = kafka.Producer(common | {"enable.idempotence": True})
        self.consumer = kafka.Consumer(common | {"group.id": "g", "heartbeat.interval.ms": 200})
        self.consumer.subscribe(["t"])

    def write(self, values):
        for value in values:
            self.producer.produce("t", value)
        assert self.producer.flush(WAIT_S_MAX) == 0

    def check_recovered(self, broker):
        """The producer learns that it has lost records, and the member reads all new ones."""
        with pytest.raises(kafka.KafkaException, match="OUT_OF_ORDER_SEQUENCE"):
            self.write([b"refused"])
            self.producer.poll(WAIT_S_MAX)
        with Producer(broker.address) as producer:
            for value in NEW:
                producer.send("t", value)
        assert set(self.read_to(NEW[-1])) >= set(NEW)  # a rejoin may repeat records
        # librdkafka may commit its old position after it has rejoined, and then resume from it.
        late = kafka.Consumer({"bootstrap.servers": broker.kafka_address, "group.id": "late"})
        with closing(late):
            late.commit(offsets=self.lost_position, asynchronous=False)
            assert late.committed([kafka.TopicPartition("t", 0)], WAIT_S_MAX)[0].offset == 1

    def read_to(self, last):
        values = []

        def has_come():
            for one in self.consumer.consume(100, 0.1):
                if not one.error():
                    values.append(one.value())
                if one.value() == LOST[-1]:
                    offset, epoch = one.offset() + 1, one.leader_epoch()
                    self.lost_position = [kafka.TopicPartition("t", 0, offset, leader_epoch=epoch)]
            return last in values

        wait_until(has_come, "the last record", WAIT_S_MAX)
        return values

    def close(self):
        self.consumer.close()
        del self.producer


def begin(broker):
    with Admin(broker.address) as admin:
        admin.create_topic("t", partitions=1)
        admin.reset_group("g", {TopicPartition("t", 0): 0})
    programs = KafkaPrograms(broker)
    programs.write([b"safe"])
    programs.read_to(b"safe")
    return programs, {"listen": broker.address, "kafka_listen": broker.kafka_address}


def test_clients_skip_nothing_after_a_restore(tmp_path):
    (url := tmp_path / "backup").mkdir()
    with EmbeddedBroker(config_for(tmp_path / "old", kafka_listen="127.0.0.1:0")) as old:
        ran(old, "backup", "start", str(url))
        programs, addresses = begin(old)
        saved(old)
        with Admin(old.address) as admin:
            admin.stop_backup()
        programs.write(LOST)
        programs.read_to(LOST[-1])
        native = Consumer(old.address, "t", start="earliest")
        assert native.poll(timeout=WAIT_S_MAX)
    with (
        EmbeddedBroker(config_for(tmp_path / "new", **addresses)) as new,
        closing(programs),
        native,
    ):
        ran(new, "restore", str(url), "--yes")
        programs.check_recovered(new)
        with pytest.raises(ClientError, match="cluster"):
            native.poll(timeout=WAIT_S_MAX)


def test_kafka_consumers_wait_while_a_restore_fills_the_logs():
    with EmbeddedBroker() as old, Admin(old.address) as admin:
        admin.create_topic("t", partitions=1)
        admin.reset_group("g", {})
        metadata = old.broker.node.state.encode()
    with (
        EmbeddedBroker(kafka_listen="127.0.0.1:0") as new,
        Admin(new.address) as admin,
        KafkaClient(new.kafka_address) as client,
    ):
        admin.begin_restore(metadata)
        assert KafkaErrorCode(client.fetch("t", offset=5).error_code).retriable
        topic = epochs.OffsetForLeaderTopic("t", (epochs.OffsetForLeaderPartition(0, -1, 1),))
        response = client.ask(epochs.OffsetForLeaderEpochRequest(topics=(topic,)), 3)
        assert KafkaErrorCode(response.topics[0].partitions[0].error_code).retriable
        admin.end_restore(metadata)
        assert client.fetch("t", offset=5).error_code == KafkaErrorCode.OFFSET_OUT_OF_RANGE


def test_clients_skip_nothing_after_a_repair(tmp_path):
    config = config_for(tmp_path, kafka_listen="127.0.0.1:0")
    with EmbeddedBroker(config) as broker:
        programs, addresses = begin(broker)
        programs.write(LOST)
        programs.read_to(LOST[-1])
        native = Consumer(broker.address, "t", start="earliest", out_of_range="latest")
        assert native.poll(timeout=WAIT_S_MAX)[-1].value == LOST[-1]
        image = shutil.copytree(
            config.data_dir, tmp_path / "image", ignore=shutil.ignore_patterns("image")
        )
    for path in (image / "data").glob("*.wal"):
        path.write_bytes(path.read_bytes().replace(b"to be lost", bytes(10)))
    assert repair(image / "data").lost
    with (
        EmbeddedBroker(replace(config, data_dir=str(image), **addresses)) as new,
        closing(programs),
        native,
    ):
        programs.check_recovered(new)
        assert [each.value for each in native.poll(timeout=WAIT_S_MAX)] == NEW
