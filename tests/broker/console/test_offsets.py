"""Offsets that hold no readable record: deleted, aborted, or behind an open transaction."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Producer, TopicPartition
from tests.broker.console.conftest import ConsoleClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture
def broker() -> Iterator[EmbeddedBroker]:
    """A broker with the topic ``t``, and the group ``g`` at its beginning."""
    with EmbeddedBroker(kafka=True, http="127.0.0.1:0") as running:
        with Admin(running.address) as admin:
            admin.create_topic("t", partitions=1)
            admin.reset_group("g", {TopicPartition("t", 0): 0})
        yield running


def test_a_partition_is_read_whose_beginning_was_deleted_within_a_batch(
    broker: EmbeddedBroker,
) -> None:
    confluent = pytest.importorskip("confluent_kafka")
    admins = pytest.importorskip("confluent_kafka.admin")
    with Producer(broker.address) as producer:
        producer.submit_many("t", [b"%d" % each for each in range(10)])
    admin = admins.AdminClient({"bootstrap.servers": broker.kafka_address})
    [deleted] = admin.delete_records([confluent.TopicPartition("t", 0, 8)]).values()
    deleted.result()
    site = ConsoleClient(str(broker.http_address))
    assert re.findall(r'data-at="(.*?)"', site.get("topic", name="t").source) == ["0-9", "0-8"]
    assert "2 records wait" in site.get("group", name="g").text
    assert " t 1 1 2 " in site.get("").text


def test_markers_and_aborted_records_do_not_count_as_lag(broker: EmbeddedBroker) -> None:
    """Kafka's consumers commit the offset behind their last record, which is a marker."""
    confluent = pytest.importorskip("confluent_kafka")
    settings = {"bootstrap.servers": broker.kafka_address, "transactional.id": "p"}
    producer = confluent.Producer(settings)
    producer.init_transactions()
    for end in (producer.commit_transaction, producer.abort_transaction):
        producer.begin_transaction()
        producer.produce("t", b"record")
        producer.flush()
        end()
    site = ConsoleClient(str(broker.http_address))
    wait_until(lambda: "up to 2 records" in site.get("topic", name="t").text)
    with Admin(broker.address) as admin:
        admin.reset_group("g", {TopicPartition("t", 0): 1})
    assert "no members and no lag" in site.get("group", name="g").text


def test_a_backlog_of_transactions_counts_only_their_records(broker: EmbeddedBroker) -> None:
    with Producer(broker.address) as producer:
        for _ in range(3):
            with producer.transaction() as transaction:
                transaction.send("t", b"record")
    site = ConsoleClient(str(broker.http_address))
    wait_until(lambda: "markers take 3 offsets" in site.get("topic", name="t").text)
    assert "3 records wait" in site.get("group", name="g").text


def test_records_after_an_open_transaction_are_named_by_every_broker(
    broker: EmbeddedBroker,
) -> None:
    confluent = pytest.importorskip("confluent_kafka")
    stuck = confluent.Producer({"bootstrap.servers": broker.kafka_address, "transactional.id": "p"})
    stuck.init_transactions()
    stuck.begin_transaction()
    stuck.produce("t", b"open")
    stuck.flush()
    with (
        EmbeddedBroker(node_id=2, join=broker.address, http="127.0.0.1:0") as second,
        Producer(broker.address) as producer,
    ):
        sites = [ConsoleClient(str(each.http_address)) for each in (broker, second)]
        wait_until(lambda: sites[1].get("group", name="g").status == 200)
        producer.send("t", b"behind it")
        for site in sites:
            group, topic = site.get("group", name="g").text, site.get("topic", name="t").text
            assert "2 records wait behind an open transaction in t[0]" in group
            assert "An open transaction holds back 2 offsets" in topic
            assert "is empty" not in topic
