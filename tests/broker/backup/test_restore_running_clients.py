"""A restore at the old address, under clients that were not stopped."""

from contextlib import suppress

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, ClientError, Consumer, Producer
from tests.broker.conftest import config_for
from tests.support.backups import ran, saved
from tests.support.command_line import streambus
from tests.support.waiting import wait_until
from tests.transactions.test_kafka import WAIT_S_MAX, values

kafka = pytest.importorskip("confluent_kafka")


def kafka_producer(broker, name):
    settings = {"bootstrap.servers": broker.kafka_address, "transactional.id": name}
    made = kafka.Producer(settings | {"log_level": 0, "reconnect.backoff.max.ms": 100})
    made.init_transactions(WAIT_S_MAX)
    return made


def test_no_transaction_spans_a_restore(tmp_path):
    url = tmp_path / "backup"
    url.mkdir()
    with EmbeddedBroker(config_for(tmp_path / "old", kafka_listen="127.0.0.1:0")) as old:
        addresses = {"listen": old.address, "kafka_listen": old.kafka_address}
        ran(old, "backup", "start", str(url))
        early, late = kafka_producer(old, "early"), kafka_producer(old, "late")
        with Admin(old.address) as admin:  # the coordination log is this cluster's first topic
            admin.create_topic("debits", partitions=1)
            admin.create_topic("credits", partitions=1)
            early.begin_transaction()
            early.produce("debits", b"saved, and open")
            assert early.flush(WAIT_S_MAX) == 0
            saved(old)
            admin.stop_backup()
        for writer in (late, unknown := kafka_producer(old, "unknown")):
            writer.begin_transaction()
        for writer in (early, late, unknown):
            writer.produce("debits", b"lost")
            assert writer.flush(WAIT_S_MAX) == 0
        native = Producer(old.address, batch_bytes_max=100, delivery_timeout_ms=5000)
        transaction = native.transaction().__enter__()
        transaction.send("debits", bytes(200))
        wait_until(lambda: len(values(old, "debits", "uncommitted")) == 5)
    with EmbeddedBroker(config_for(tmp_path / "new", **addresses)) as new, native:
        with Admin(new.address) as admin:
            admin.reset_group("reconnected", {})  # as any request of a group, it creates the log
            ran(new, "restore", str(url), "--yes")
            assert admin.list_groups() == []
        for writer in (early, late, unknown):
            with pytest.raises(kafka.KafkaException):
                writer.produce("credits", b"half")
                writer.commit_transaction(WAIT_S_MAX)
            writer.purge()
        with suppress(ClientError):
            transaction.send("credits", b"half")
        with pytest.raises(ClientError):
            transaction.__exit__(None, None, None)
        successor = kafka_producer(new, "early")
        successor.begin_transaction()
        for topic in ("debits", "credits"):
            successor.produce(topic, b"whole")
        successor.commit_transaction(WAIT_S_MAX)
        assert values(new, "debits") == values(new, "credits") == [b"whole"]
        del early, late, unknown, writer, successor
    with (
        EmbeddedBroker(config_for(tmp_path / "new")) as again,
        Consumer(again.address, "debits", group="g", start="earliest") as consumer,
    ):
        assert [each.value for each in consumer.poll(timeout=WAIT_S_MAX)] == [b"whole"]


def test_a_deleted_topic_still_blocks_a_restore(tmp_path):
    url = tmp_path / "backup"
    url.mkdir()
    with EmbeddedBroker(config_for(tmp_path / "old")) as old:
        ran(old, "backup", "start", str(url))
        ran(old, "topic", "create", "orders")
        saved(old)
    with EmbeddedBroker(config_for(tmp_path / "new")) as new, Admin(new.address) as admin:
        admin.reset_group("reconnected", {})
        admin.create_topic("own")
        admin.delete_topic("own")
        assert (
            b"has had topics" in streambus("restore", str(url), "--yes", address=new.address).stderr
        )
