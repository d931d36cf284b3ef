"""KIP-848 members join native groups, whose coordinator assigns the partitions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Consumer, Producer
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import (
    consumer_group_describe,
    list_groups,
)
from streambus_protocol.kafka.messages.consumer_group_heartbeat import (
    ConsumerGroupHeartbeatRequest,
    TopicPartitions,
)
from tests.broker.kafka.test_kafka_admin import id_of
from tests.support.classic_groups import commit, connect, fetch
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tests.support.kafka_client import KafkaClient


@pytest.fixture
def running() -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker(kafka=True) as broker:
        yield broker


@pytest.fixture
def client(running: EmbeddedBroker) -> Iterator[KafkaClient]:
    with connect(running) as connected:
        connected.create("t", 4)
        yield connected


class Member:
    """A member that omits unchanged fields, as the Java client does."""

    def __init__(self, client: KafkaClient, member_id: str, **options: Any) -> None:
        self.client = client
        self.topic_id = id_of(client, "t")
        self.epoch = 0
        self.owned: set[int] = set()
        self.first = ConsumerGroupHeartbeatRequest(
            "g", member_id, 0, None, None, 30_000, ("t",), None, None, ()
        )._replace(**options)
        self.member_id = member_id
        self.generation_id = -1
        self.error = self.beat(self.first)

    def beat(self, request: ConsumerGroupHeartbeatRequest | None = None) -> int:
        """Send a heartbeat, obey the response, and confirm with another heartbeat."""
        beat = request or ConsumerGroupHeartbeatRequest("g", self.member_id, self.epoch)
        told = self.client.ask(beat, 1)
        self.epoch = self.generation_id = told.member_epoch
        if told.assignment is not None:
            self.owned = {each for topic in told.assignment[0] for each in topic.partitions}
            parts = (TopicPartitions(self.topic_id, tuple(sorted(self.owned))),)
            return self.beat(
                ConsumerGroupHeartbeatRequest(
                    "g", self.member_id, self.epoch, topic_partitions=parts
                )
            )
        return int(told.error_code)


def test_partitions_move_without_stopping_anybody(client: KafkaClient) -> None:
    first = Member(client, "one")
    assert (first.error, first.owned) == (0, {0, 1, 2, 3})
    second = Member(client, "two")
    assert second.owned == set(), "they are another's until that one has given them back"
    assert commit(client, 42, first) == 0
    kept = first.owned

    def is_even() -> bool:
        assert first.beat() == second.beat() == 0
        assert not first.owned & second.owned
        return len(first.owned) == len(second.owned) == 2

    wait_until(is_even)
    assert first.owned < kept, "only what has to move does"
    owner, other = (first, second) if 1 in first.owned else (second, first)
    assert commit(client, 43, owner) == 0
    assert commit(client, 1, other) == Code.STALE_MEMBER_EPOCH
    assert fetch(client)[1][1] == 43
    (group,) = client.ask(consumer_group_describe.ConsumerGroupDescribeRequest(("g",)), 1).groups
    assert (group.group_state, group.assignor_name) == ("Stable", "uniform")
    shown = {one.member_id: set(one.assignment[0][0].partitions) for one in group.members}
    assert shown == {"one": first.owned, "two": second.owned}
    (listed,) = client.ask(list_groups.ListGroupsRequest(types_filter=("consumer",)), 5).groups
    assert listed == ("g", "consumer", "Stable", "consumer")
    first.beat(ConsumerGroupHeartbeatRequest("g", "one", -1))
    assert first.beat() == Code.UNKNOWN_MEMBER_ID
    wait_until(lambda: not second.beat() and second.owned == {0, 1, 2, 3})


def test_members_survive_their_coordinator(running: EmbeddedBroker, client: KafkaClient) -> None:
    member = Member(client, "one")
    running.restart()
    with connect(running) as again:
        member.client = again
        assert member.beat(member.first._replace(member_epoch=member.epoch)) == 0
        assert member.owned == {0, 1, 2, 3}
        assert commit(again, 42, member) == 0


def test_both_kinds_of_client_share_a_group(running: EmbeddedBroker, client: KafkaClient) -> None:
    with Producer(running.address) as producer:
        for number in range(4):
            producer.send("t", b"%d" % number, partition=number)
    member = Member(client, "kafka")
    with Consumer(running.address, "t", group="g", start="earliest") as consumer:
        found: set[int] = set()

        def is_shared() -> bool:
            assert member.beat() == 0
            found.update(one.partition for one in consumer.poll(timeout=0.1))
            return len(found) == 2 and len(member.owned) == 2

        wait_until(is_shared)
        assert found | member.owned == {0, 1, 2, 3}


def test_topics_by_a_regular_expression(client: KafkaClient) -> None:
    member = Member(client, "one", subscribed_topic_names=(), subscribed_topic_regex="^(t|u.*)$")
    assert member.owned == {0, 1, 2, 3}
    bad = Member(client, "two", subscribed_topic_names=None, subscribed_topic_regex="(")
    assert bad.error == Code.INVALID_REGULAR_EXPRESSION
    nothing = Member(client, "three", subscribed_topic_names=(), subscribed_topic_regex="-")
    assert (nothing.error, nothing.owned) == (0, set())
    assert Member(client, "four", server_assignor="mine").error == Code.UNSUPPORTED_ASSIGNOR


def test_partitions_by_range(client: KafkaClient) -> None:
    """So that a member can join records of two topics by their keys."""
    members = [Member(client, name, server_assignor="range") for name in "abc"]

    def are_there() -> bool:
        assert not any(member.beat() for member in members)
        return [member.owned for member in members] == [{0, 1}, {2}, {3}]

    wait_until(are_there)


def test_static_member_rejoins(client: KafkaClient) -> None:
    """KIP-345: a static member immediately regains its previous assignment."""
    first = Member(client, "one", instance_id="fixed")
    assert Member(client, "two", instance_id="fixed").error == Code.UNRELEASED_INSTANCE_ID
    other = Member(client, "other")
    wait_until(lambda: not first.beat() and not other.beat() and len(other.owned) == 2)
    kept = first.owned
    assert first.beat(ConsumerGroupHeartbeatRequest("g", "one", -2)) == 0
    again = Member(client, "two", instance_id="fixed")
    assert (again.error, again.owned) == (0, kept)
    assert not other.beat()
    assert len(other.owned) == 2
