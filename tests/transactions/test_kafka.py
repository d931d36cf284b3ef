"""Transactions of Kafka's clients, whose programs name a ``transactional.id``."""

from __future__ import annotations

from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Consumer, Producer
from tests.broker.conftest import config_for
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

kafka: Any = pytest.importorskip("confluent_kafka")

WAIT_S_MAX = 60


_producers: list[Any] = []


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[EmbeddedBroker]:
    config = config_for(tmp_path, kafka_listen="127.0.0.1:0")
    with EmbeddedBroker(config) as running, Admin(running.address) as admin:
        for topic in ("in", "out"):
            admin.create_topic(topic, partitions=2)
        yield running
        while _producers:  # they end while there is a broker: else they look for it for long
            made = _producers.pop()
            made.purge()
            with suppress(kafka.KafkaException):  # a fenced producer has nothing to end
                made.close()


def producer(broker: EmbeddedBroker, name: str = "copier") -> Any:
    made = kafka.Producer(
        {"bootstrap.servers": broker.kafka_address, "transactional.id": name, "linger.ms": 1}
    )
    made.init_transactions(WAIT_S_MAX)
    _producers.append(made)
    return made


def consumer(broker: EmbeddedBroker, topic: str, **options: Any) -> Any:
    settings = {
        "bootstrap.servers": broker.kafka_address, "group.id": "g", "enable.auto.commit": False,
        "auto.offset.reset": "earliest",
    } | options  # fmt: skip
    made = kafka.Consumer(settings)
    made.subscribe([topic])
    return made


def values(broker: EmbeddedBroker, topic: str, isolation: Any = "committed") -> list[bytes]:
    """The values that a native consumer reads."""
    with Consumer(broker.address, topic, start="earliest", isolation=isolation) as reader:
        found: list[bytes] = []
        ends, positions = reader.latest(), reader.positions()
        while any(positions[where] < end for where, end in ends.items()):
            found += [record.value or b"" for record in reader.poll(timeout=0.1)]
            positions = reader.positions()
        return sorted(found)


def test_offsets_count_with_the_transaction(broker: EmbeddedBroker) -> None:
    with Producer(broker.address) as source:
        for number in range(20):
            source.send("in", b"%d" % number)
    writer, reader = producer(broker), consumer(broker, "in")
    copied, tries = 0, 0
    while copied < 20:
        messages = reader.consume(5, 1.0)
        if not messages:
            continue
        tries += 1
        writer.begin_transaction()
        for message in messages:
            writer.produce("out", message.value())
        positions = reader.position(reader.assignment())
        writer.send_offsets_to_transaction(positions, reader.consumer_group_metadata(), WAIT_S_MAX)
        if tries == 2:  # the program aborts, and rereads from the committed offsets
            writer.abort_transaction(WAIT_S_MAX)
            for where in reader.committed(reader.assignment(), WAIT_S_MAX):
                where.offset = max(where.offset, 0)
                reader.seek(where)
            continue
        writer.commit_transaction(WAIT_S_MAX)
        copied += len(messages)
    assert values(broker, "out") == sorted(b"%d" % number for number in range(20))
    reader.close()
    with Admin(broker.address) as admin:
        wait_until(lambda: admin.describe_group("g").lag == 0, "the committed offsets", WAIT_S_MAX)


def test_a_producer_that_takes_over_fences_the_one_before_it(broker: EmbeddedBroker) -> None:
    old = producer(broker)
    old.begin_transaction()
    old.produce("out", b"old")
    old.flush(WAIT_S_MAX)
    new = producer(broker)
    new.begin_transaction()
    new.produce("out", b"new")
    new.commit_transaction(WAIT_S_MAX)
    with pytest.raises(kafka.KafkaException) as refused:
        old.commit_transaction(WAIT_S_MAX)
    assert refused.value.args[0].fatal()
    assert values(broker, "out") == [b"new"]


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        ("commit", 7),
        ("same commit", 1),
        ("reset", 7),
        ("delete", None),
        ("transaction", 7),
        ("aborted", 3),
    ],
)
def test_the_later_write_of_an_offset_wins(broker, later, expected):
    with Producer(broker.address) as source:
        source.submit_many("in", [b"x"] * 10, partition=0)
    reader = kafka.Consumer({"bootstrap.servers": broker.kafka_address, "group.id": "g"})

    def at(offset, partition=0):
        return kafka.TopicPartition("in", partition, offset)

    def holding(name, *offsets):
        writer = producer(broker, name)
        writer.begin_transaction()
        writer.send_offsets_to_transaction(
            list(offsets), reader.consumer_group_metadata(), WAIT_S_MAX
        )
        return writer

    with closing(reader), Admin(broker.address) as admin:
        reader.commit(offsets=[at(1)], asynchronous=False)
        earlier = holding("earlier", at(3), at(0, 1))
        if later.endswith("commit"):
            reader.commit(offsets=[at(expected)], asynchronous=False)
        elif later == "reset":
            admin.reset_group("g", {("in", 0): 7})
        elif later == "delete":
            admin.delete_group("g")
        elif later == "transaction":
            holding("later", at(7)).commit_transaction(WAIT_S_MAX)
        else:
            holding("later", at(7)).abort_transaction(WAIT_S_MAX)
        earlier.commit_transaction(WAIT_S_MAX)
        if expected is None:
            assert admin.list_groups() == []
        else:
            found = reader.committed([at(0), at(0, 1)], WAIT_S_MAX)
            assert [each.offset for each in found] == [expected, 0]
