"""Classic and KIP-848 members share a group, so that a rolling restart can change the protocol."""

from __future__ import annotations

import struct
import time

import confluent_kafka
import pytest

from streambus_broker.coordinators.group.classic import (
    assigned_partitions,
    encode_assignment,
    encode_subscription,
)
from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import join_group, list_groups, sync_group
from streambus_protocol.kafka.messages.consumer_group_describe import ConsumerGroupDescribeRequest
from streambus_protocol.kafka.messages.find_coordinator import FindCoordinatorRequest
from tests.broker.conftest import config_for
from tests.broker.kafka.test_kafka_consumer_groups import Member
from tests.broker.secured import Certificates
from tests.support.classic_groups import beat, commit, connect, fetch
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

ALL = {0, 1, 2, 3}


@pytest.fixture
def running():
    with EmbeddedBroker(kafka=True) as broker:
        yield broker


@pytest.fixture
def client(running):
    with connect(running) as connected:
        connected.create("t", 4)
        yield connected


class Classic:
    """A classic consumer of topic t. As a leader, it assigns everything to itself."""

    def __init__(
        self,
        client,
        name=None,
        *,
        cooperative=False,
        assignor="range",
        user_data=b"",
        topics=("t",),
    ):
        self.client, self.name, self.cooperative = client, name, cooperative
        self.assignor, self.user_data, self.topics = assignor, user_data, topics
        self.member_id, self.owned, self.session_ms = "", set(), 600_000
        self.error = self.join()

    def request(self):
        kept = [("t", each) for each in self.owned if self.cooperative]
        metadata = b"\0\1" + encode_subscription(self.topics)[2:] + encode_assignment(kept)[2:-4]
        protocols = (join_group.JoinGroupRequestProtocol(self.assignor, metadata),)
        return join_group.JoinGroupRequest(
            "g", self.session_ms, 600_000, self.member_id, self.name, "consumer", protocols
        )

    def join(self):
        told = self.client.ask(self.request(), 9)
        self.member_id, self.generation_id = told.member_id, told.generation_id
        if told.error_code:
            return self.join() if told.error_code == Code.MEMBER_ID_REQUIRED else told.error_code
        self.leads = told.leader == self.member_id
        everything = encode_assignment(("t", each) for each in ALL)[:-4]
        everything += struct.pack(">i", len(self.user_data)) + self.user_data
        parts = (sync_group.SyncGroupRequestAssignment(self.member_id, everything),) * self.leads
        request = sync_group.SyncGroupRequest(
            "g", self.generation_id, self.member_id, self.name, "consumer", self.assignor, parts
        )
        synced = self.client.ask(request, 5)
        self.assigned = set(assigned_partitions(synced.assignment))
        self.owned = {number for topic, number in self.assigned if topic == "t"}
        return synced.error_code

    def beat(self):
        code = beat(self.client, self)
        return self.join() if code == Code.REBALANCE_IN_PROGRESS else code


def balance(*members):
    """Send heartbeats until the partitions are divided evenly; none ever has two readers."""

    def is_even():
        for member in members:
            assert member.beat() == 0
            owned = [number for each in members for number in each.owned]
            assert len(owned) == len(set(owned))
        sizes = [len(each.owned) for each in members]
        return set(owned) == ALL and max(sizes) - min(sizes) <= 1

    wait_until(is_even)


def leave(member):
    assert member.beat(member.first._replace(member_epoch=-1)) == 0


def group_type(client):
    return client.ask(list_groups.ListGroupsRequest(), 5).groups[0].group_type


@pytest.mark.parametrize("cooperative", [False, True])
def test_upgrade_and_downgrade(client, cooperative):
    old = Classic(client, cooperative=cooperative)
    for offset in (1, 2):
        assert (old.leads, old.owned, group_type(client)) == (True, ALL, "classic")
        new = Member(client, "new")
        assert (new.error, new.owned) == (0, set())
        assert commit(client, offset, old) == 0, "it commits before it releases its partitions"
        balance(old, new)
        assert (old.leads, group_type(client)) == (False, "consumer")
        (group,) = client.ask(ConsumerGroupDescribeRequest(("g",)), 1).groups
        shown = {one.member_type: set(one.assignment[0][0].partitions) for one in group.members}
        assert shown == {0: old.owned, 1: new.owned}
        assert fetch(client)[1][1] == offset
        leave(new)
        assert commit(client, offset, old) == 0
        balance(old)


def test_a_cooperative_member_keeps_a_partition_until_it_rejoins_without_it(client):
    old, new = Classic(client, cooperative=True), Member(client, "new")
    wait_until(lambda: beat(client, old) == Code.REBALANCE_IN_PROGRESS)
    assert (old.join(), len(old.owned)) == (0, 2)
    assert (new.beat(), new.owned) == (0, set())
    balance(old, new)


def test_an_upgraded_member_gains_only_topics_that_it_may_describe(tmp_path):
    certificates = Certificates(tmp_path)
    config = config_for(
        tmp_path / "data", security=certificates.broker(1), kafka_listen="127.0.0.1:0"
    )
    with (
        EmbeddedBroker(config) as broker,
        Admin(broker.address, security=certificates.user("admin")) as admin,
        KafkaClient(broker.kafka_address, certificates.user("bob").context()) as bob,
    ):
        topics = ("t", "open", "secret")
        for name in topics:
            admin.create_topic(name, partitions=4)
        admin.alter_grants("bob", add=["read t", "read open", "read group:g"])
        wait_until(lambda: not bob.ask(FindCoordinatorRequest("g"), 3).error_code)
        wait_until(lambda: not fetch(bob)[0][-1])
        old, new = Classic(bob, topics=topics), Member(bob, "new")
        wait_until(lambda: beat(bob, old) == Code.REBALANCE_IN_PROGRESS)
        (group,) = bob.ask(ConsumerGroupDescribeRequest(("g",)), 1).groups
        assert not group.error_code, "the group has a topic that bob may not describe"

        def is_assigned(*expected):
            assert old.beat() == new.beat() == 0
            return {topic for topic, _ in old.assigned} - {"t"} == set(expected)

        wait_until(lambda: is_assigned("open"))
        admin.alter_grants("bob", add=["read secret"], remove=["read open"])
        wait_until(lambda: is_assigned("secret"))


def test_classic_members_join_a_consumer_group(client):
    new, first, second = Member(client, "new"), Classic(client), Classic(client)
    assert Classic(client, assignor="other").error == Code.INCONSISTENT_GROUP_PROTOCOL
    balance(new, first, second)
    for member in (first, second):
        assert commit(client, 1, member) == 0
    leave(new)
    assert first.generation_id != second.generation_id
    assert beat(client, first) == beat(client, second) == Code.REBALANCE_IN_PROGRESS
    first.generation_id -= 1
    assert commit(client, 1, first) == Code.ILLEGAL_GENERATION


def test_a_mixed_group_survives_its_coordinator(running, client):
    old, new = Classic(client), Member(client, "new")
    balance(old, new)
    running.restart()
    with connect(running) as old.client:
        new.client = old.client
        assert beat(old.client, old) == 0
        assert new.beat(new.first._replace(member_epoch=new.epoch)) == 0
        balance(old, new)
        leave(new)
    running.restart()
    with connect(running) as old.client:
        assert old.beat() == Code.ILLEGAL_GENERATION, "the downgrade's rebalance is not forgotten"
        assert (old.join(), old.owned) == (0, ALL)


def test_a_silent_classic_member_expires(client):
    old, new = Classic(client), Member(client, "new")
    balance(old, new)
    old.session_ms = 200
    client.ask(old.request(), 9)
    wait_until(lambda: not new.beat() and new.owned == ALL)
    assert old.beat() == Code.UNKNOWN_MEMBER_ID


def test_a_static_member_changes_its_protocol(client):
    old = Classic(client, "fixed")
    new = Member(client, "new", instance_id="fixed")
    assert (new.error, new.owned) == (0, ALL)
    assert old.join() == Code.FENCED_INSTANCE_ID
    assert new.beat(new.first._replace(member_epoch=-2)) == 0
    again = Classic(client, "fixed")
    assert (again.error, again.owned) == (0, ALL)
    assert (again.beat(), again.leads) == (0, True)


def test_an_upgrade_answers_the_waiting_joins(running, client):
    old = Classic(client)
    with connect(running) as other:
        other.send(old.request()._replace(member_id=""), 3)
        wait_until(lambda: beat(client, old) == Code.REBALANCE_IN_PROGRESS)
        assert Member(client, "new").error == 0
        assert other.receive().error_code == Code.REBALANCE_IN_PROGRESS


def test_a_group_that_needs_its_own_assignor_is_not_upgraded(client):
    old = Classic(client, assignor="stream", user_data=b"tasks")
    assert Member(client, "new").error == Code.GROUP_ID_NOT_FOUND
    assert beat(client, old) == 0


@pytest.mark.parametrize("assignor", ["range", "cooperative-sticky"])
def test_librdkafka_rolls_forward_and_back(running, client, assignor):
    common = {"bootstrap.servers": running.kafka_address, "group.id": "g"}
    classic = {"partition.assignment.strategy": assignor, "heartbeat.interval.ms": 100}
    consumers = []
    try:
        for settings in (classic, {"group.protocol": "consumer"}, None, classic, None):
            if settings is None:
                consumers.pop(0).close()
            else:
                consumers.append(confluent_kafka.Consumer(common | settings))
                consumers[-1].subscribe(["t"])
            deadline_s = time.monotonic() + 120
            while any(len(each.assignment()) != 4 // len(consumers) for each in consumers):
                assert all(each.poll(0.05) is None for each in consumers)
                assert time.monotonic() < deadline_s
            assert {one.partition for each in consumers for one in each.assignment()} == ALL
        wait_until(lambda: group_type(client) == "classic")
    finally:
        for each in consumers:
            each.close()
