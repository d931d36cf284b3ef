"""Records counted twice when a partition moved while a Kafka member had a transaction open."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Consumer, Producer
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import txn_offset_commit
from streambus_protocol.kafka.messages.consumer_group_heartbeat import (
    ConsumerGroupHeartbeatRequest,
)
from tests.broker.kafka.test_kafka_consumer_groups import Member
from tests.support.classic_groups import commit, connect, fetch
from tests.support.waiting import wait_until
from tests.transactions.test_kafka_epochs import Writer

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture
def broker() -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker(kafka=True) as running:
        yield running


@pytest.fixture
def writer(broker: EmbeddedBroker) -> Iterator[Writer]:
    with connect(broker) as client:
        client.create("t", 2)
        yield Writer(client, "output")


def hold(writer: Writer, member_id: str, epoch: int, offset: int) -> int:
    """Put an offset of partition 1 into the writer's first transaction."""
    rows = (txn_offset_commit.TxnOffsetCommitRequestPartition(1, offset),)
    topics = (txn_offset_commit.TxnOffsetCommitRequestTopic("t", partitions=rows),)
    request = txn_offset_commit.TxnOffsetCommitRequest(
        writer.name, "g", writer.id, 0, epoch, member_id, topics=topics
    )
    return int(writer.client.ask(request, 5).topics[0].partitions[0].error_code)


def test_a_member_that_got_its_partition_back_commits_nothing_from_before(writer: Writer) -> None:
    client = writer.client
    member = Member(client, "one")
    before = member.epoch
    member.beat(ConsumerGroupHeartbeatRequest("g", "one", -1))
    other = Member(client, "two")
    wait_until(lambda: not other.beat() and other.owned)
    assert commit(client, 20, other) == 0
    other.beat(ConsumerGroupHeartbeatRequest("g", "two", -1))
    member = Member(client, "one")
    wait_until(lambda: not member.beat() and member.owned)
    assert hold(writer, "one", before, 10) == Code.ILLEGAL_GENERATION
    now, member.generation_id = member.epoch, before
    assert commit(client, 10, member) == Code.STALE_MEMBER_EPOCH
    assert fetch(client)[1][1] == 20
    assert hold(writer, "one", now, 30) == 0


@pytest.mark.parametrize(("commits", "first_offset"), [(True, 2), (False, 0)])
def test_a_native_member_begins_after_the_outcome(
    broker: EmbeddedBroker, writer: Writer, commits: bool, first_offset: int
) -> None:
    with Producer(broker.address) as producer:
        for partition in (1, 1, 1, 0):
            producer.send("t", b"value", partition=partition)
    member = Member(writer.client, "one")
    assert hold(writer, "one", member.epoch, 2) == 0
    member.beat(ConsumerGroupHeartbeatRequest("g", "one", -1))
    with Consumer(broker.address, "t", group="g", start="earliest") as consumer:
        read: list[tuple[int, int]] = []

        def reads(partition: int) -> bool:
            read.extend((one.partition, one.offset) for one in consumer.poll(timeout=0.1))
            return partition in dict(read)

        wait_until(lambda: reads(0), "the partition without pending offsets")
        assert writer.end(0, commit=commits) == (0, 1)
        wait_until(lambda: reads(1), "the other partition")
        assert read[:2] == [(0, 0), (1, first_offset)]
