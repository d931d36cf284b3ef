"""confluent-kafka's ShareConsumer works unchanged."""

from __future__ import annotations

import confluent_kafka
import pytest
from confluent_kafka import AcknowledgeType, ShareConsumer

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Producer, QueueConsumer
from streambus_protocol import BatchFlags
from tests.guarantees.bridge import Bridge
from tests.guarantees.cluster import Cluster
from tests.queues.share_client import ask, configure, lag
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

VALUES = [b"%06d" % number for number in range(1_000)]


@pytest.fixture
def broker():
    with EmbeddedBroker(kafka=True) as running:
        yield running


@pytest.fixture
def client(broker):
    with KafkaClient(broker.kafka_address) as connected:
        connected.create("t")
        assert configure(connected, {"share.auto.offset.reset": "earliest"}) == 0
        yield connected


def member(address, mode="implicit", topic="t"):
    consumer = ShareConsumer(
        {
            "bootstrap.servers": address,
            "group.id": "g",
            "share.acknowledgement.mode": mode,
            "max.poll.records": 70,
            "fetch.wait.max.ms": 50,
        }
    )
    consumer.subscribe([topic])
    return consumer


def take(count, *consumers):
    found = []

    def has_all():
        for each in consumers:
            found.extend(records := each.poll(0.05))
            assert len(records) <= 70
        return len(found) >= count

    wait_until(has_all)
    assert not any(each.error() for each in found)
    return found


def commit(consumer):
    assert not any(consumer.commit_sync().values())


def produce(broker, values, **options):
    with Producer(broker.address, **options) as producer:
        for value in values:
            producer.submit("t", value, key=value, headers=[("h", value)])


def test_members_share_one_partition_with_every_kind_of_batch(broker, client):
    codecs = ("none", "gzip", "snappy", "lz4", "zstd")
    for codec in codecs:
        settings = {"bootstrap.servers": broker.kafka_address, "compression.type": codec}
        producer = confluent_kafka.Producer(settings)
        for value in VALUES:
            producer.produce("t", value, value, headers=[("h", value)])
        assert producer.flush(60) == 0
    produce(broker, VALUES)
    produce(broker, VALUES, compression="zstd")
    expected = list(enumerate(VALUES * (len(codecs) + 2)))
    with member(broker.kafka_address) as first, member(broker.kafka_address) as second:
        found = take(1, first) + take(1, second)
        found += take(len(expected) - len(found), first, second)
        commit(first)
        commit(second)
    assert sorted((each.offset(), each.value()) for each in found) == expected
    assert all(each.headers() == [("h", each.key())] == [("h", each.value())] for each in found)
    assert lag(client) == (len(expected), 0)


@pytest.mark.parametrize(("level", "first"), [("read_committed", 500), ("read_uncommitted", 0)])
def test_isolation_level_decides_on_aborted_records(broker, client, level, first):
    assert configure(client, {"share.isolation.level": level}) == 0
    settings = {"bootstrap.servers": broker.kafka_address, "transactional.id": "x"}
    producer = confluent_kafka.Producer(settings)
    producer.init_transactions()
    for start, end in ((0, producer.abort_transaction), (500, producer.commit_transaction)):
        producer.begin_transaction()
        for value in VALUES[start : start + 500]:
            producer.produce("t", value)
        producer.flush()
        end()
    with member(broker.kafka_address) as consumer:
        assert [each.value() for each in take(1_000 - first, consumer)] == VALUES[first:]
        commit(consumer)
    assert lag(client) == (1_002, 0)


def test_rejected_and_exhausted_records_become_dead_letters(broker, client):
    client.create("dlq.t", config={"errors.deadletterqueue.group.enable": "true"})
    settings = {
        "share.delivery.count.limit": "2",
        "errors.deadletterqueue.topic.name": "dlq.t",
        "errors.deadletterqueue.copy.record.enable": "true",
    }
    assert configure(client, settings) == 0
    produce(broker, [b"ACCEPT", b"REJECT", b"RELEASE"])
    seen = []
    with member(broker.kafka_address, "explicit") as consumer:
        while len(seen) < 4:
            for each in take(1, consumer):
                seen.append((each.offset(), each.delivery_count()))
                consumer.acknowledge(each, AcknowledgeType[each.value().decode()])
            commit(consumer)
    assert seen == [(0, 1), (1, 1), (2, 1), (2, 2)]
    wait_until(lambda: lag(client) == (3, 0))
    letters = (each for each in client.read("dlq.t") if not each.header.flags & BatchFlags.CONTROL)
    assert [value for each in letters for value in each.values] == [b"REJECT", b"RELEASE"]


@pytest.mark.usefixtures("client")
def test_closing_fails_the_attempt(broker):
    produce(broker, [b"job"])
    for attempt in range(1, 4):
        with member(broker.kafka_address, "explicit") as consumer:
            assert [each.delivery_count() for each in take(1, consumer)] == [attempt]


@pytest.mark.parametrize("closes", [False, True])
def test_bad_record_that_fails_whole_polls_is_the_only_one_given_up(closes):
    with Bridge() as bridge:
        cluster, counts = Cluster(bridge, 3), []
        cluster.create_topic("input", 3)
        producer = bridge.enter_context(Producer(cluster.address))
        cluster.admin(
            "create_queue", "g", "input", settings={"attempts_max": 3, "retry_wait_ms": 0}
        )
        for number, value in enumerate([b"bad", *VALUES[:29]]):
            producer.send("input", value, partition=number % 3)

        def has_finished():
            with member(cluster.address, "explicit", "input") as consumer:
                while cluster.admin("describe_queue", "g").unfinished:
                    records = consumer.poll(0.2)
                    bad = [each.delivery_count() for each in records if each.value() == b"bad"]
                    counts.extend(bad)
                    if bad and closes:
                        return False
                    for each in records:
                        consumer.acknowledge(each, AcknowledgeType["RELEASE" if bad else "ACCEPT"])
            return True

        wait_until(has_finished, "every record")
        queue = cluster.admin("describe_queue", "g")
    assert (queue.accepted, queue.given_up, counts) == (29, 1, [1, 2, 3])


def test_native_and_kafka_members_share_a_group(broker, client):
    produce(broker, VALUES)
    with (
        QueueConsumer(broker.address, "t", group="g") as native,
        member(broker.kafka_address) as consumer,
    ):
        held = []
        wait_until(lambda: held.extend(native.poll(timeout=1)) or held)
        taken = {each.offset() for each in take(1, consumer)}
        assert taken.isdisjoint(each.offset for each in held)
        [group] = ask(client, "ShareGroupDescribe", group_ids=["g"]).groups
        assert [each.assignment[0][0][1:] for each in group.members] == [("t", (0,))] * 2


def test_a_member_may_not_read_the_dead_letter_topic_of_its_group(broker, client):
    assert configure(client, {"errors.deadletterqueue.topic.name": "t"}) == 0
    with (
        member(broker.kafka_address) as consumer,
        pytest.raises(confluent_kafka.KafkaException, match="another group"),
    ):
        take(1, consumer)
