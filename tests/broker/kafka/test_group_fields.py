"""The less common fields and cases of Kafka's group and offset requests."""

from __future__ import annotations

import pytest

from streambus_broker.coordinators.group import offsets
from streambus_broker.coordinators.group.classic import assigned_partitions
from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import (
    leave_group,
    offset_commit,
    offset_delete,
    offset_fetch,
)
from streambus_protocol.kafka.messages.consumer_group_describe import ConsumerGroupDescribeRequest
from streambus_protocol.kafka.messages.describe_groups import DescribeGroupsRequest
from streambus_protocol.kafka.messages.heartbeat import HeartbeatRequest
from streambus_protocol.kafka.messages.list_groups import ListGroupsRequest
from streambus_protocol.kafka.messages.sync_group import SyncGroupRequest
from tests.broker.kafka.test_kafka_consumer_groups import Member
from tests.broker.kafka.test_kafka_offset_ownership import hold
from tests.broker.kafka.test_mixed_groups import Classic, balance
from tests.support.classic_groups import commit, connect, fetch
from tests.support.waiting import wait_until
from tests.transactions.test_kafka_epochs import Writer


@pytest.fixture
def running():
    with EmbeddedBroker(kafka=True) as broker:
        yield broker


@pytest.fixture
def client(running):
    with connect(running) as connected:
        connected.create("t", 4)
        yield connected


def remove(client, member_id, instance_id):
    members = (leave_group.MemberIdentity(member_id, instance_id, "by an operator"),)
    return client.ask(leave_group.LeaveGroupRequest("g", members=members), 5).members[0].error_code


def describe(client):
    return client.ask(ConsumerGroupDescribeRequest(("g",)), 1).groups[0]


def commit_all(client, group, topic, numbers, retention_ms=-1):
    rows = tuple(offset_commit.OffsetCommitRequestPartition(each, 5) for each in numbers)
    topics = (offset_commit.OffsetCommitRequestTopic(topic, partitions=rows),)
    request = offset_commit.OffsetCommitRequest(group, -1, "", None, retention_ms, topics)
    return {each.error_code for each in client.ask(request, 4).topics[0].partitions}


def test_a_classic_member_is_identified_by_all_its_fields(client):
    old = Classic(client, "fixed")
    identity = ("g", old.generation_id, old.member_id)
    assert client.ask(HeartbeatRequest(*identity, "other"), 4).error_code == Code.UNKNOWN_MEMBER_ID
    synced = client.ask(SyncGroupRequest(*identity, "fixed", "connect"), 5)
    assert synced.error_code == Code.INCONSISTENT_GROUP_PROTOCOL
    assert remove(client, "replaced", "fixed") == Code.FENCED_INSTANCE_ID
    assert remove(client, "", "fixed") == 0
    assert Classic(client).generation_id == old.generation_id + 2, "generations never repeat"


def test_an_operator_removes_a_static_consumer(client):
    member = Member(client, "one", instance_id="fixed")
    assert member.beat(member.first._replace(member_epoch=-2)) == 0
    assert describe(client).members[0].member_epoch == -2
    assert remove(client, "", "other") == Code.UNKNOWN_MEMBER_ID
    assert remove(client, "", "fixed") == 0
    assert commit(client, 0) == 0
    assert describe(client).group_state == "Empty"
    assert client.ask(ListGroupsRequest(), 5).groups == (("g", "consumer", "Empty", "consumer"),)


def test_an_invalid_heartbeat_creates_no_group(client):
    for fields in (
        {"rebalance_timeout_ms": -1}, {"topic_partitions": None}, {"subscribed_topic_names": None},
        {"instance_id": ""}, {"rack_id": ""}, {"member_epoch": -3},
    ):  # fmt: skip
        assert Member(client, "one", **fields).error == Code.INVALID_REQUEST
    assert Member(client, "one", member_epoch=1).error == Code.GROUP_ID_NOT_FOUND
    assert not client.ask(ListGroupsRequest(), 5).groups


def test_member_epochs_are_validated(client):
    member = Member(client, "one")
    epoch = member.epoch
    wanted = [("g", "one", epoch), ("g", "one", epoch + 1), ("g", "two", epoch), ("\n",), ("g",)]
    groups = tuple(offset_fetch.OffsetFetchRequestGroup(*each) for each in wanted)
    found = client.ask(offset_fetch.OffsetFetchRequest(groups=groups), 9).groups
    assert [each.error_code for each in found] == [
        0, Code.STALE_MEMBER_EPOCH, Code.UNKNOWN_MEMBER_ID, Code.INVALID_GROUP_ID, 0,
    ]  # fmt: skip
    member.generation_id += 1
    assert commit(client, 1, member) == Code.STALE_MEMBER_EPOCH
    for member.epoch in (epoch - 1, epoch + 1):
        assert member.beat() == Code.FENCED_MEMBER_EPOCH
    assert (member.beat(member.first), len(member.owned)) == (0, 4)


def test_a_member_commits_a_partition_that_it_has_released(client):
    """Applications often commit one map of all the offsets that they have ever read."""
    first = Member(client, "one")
    before = first.epoch
    balance(first, Member(client, "two"))
    assert first.beat() == 0
    rows = tuple(offset_commit.OffsetCommitRequestPartition(each, 5) for each in range(4))
    topics = (offset_commit.OffsetCommitRequestTopic("t", partitions=rows),)
    for epoch, accepted in ((before, first.owned), (first.epoch, {0, 1, 2, 3})):
        request = offset_commit.OffsetCommitRequest("g", epoch, "one", topics=topics)
        results = client.ask(request, 9).topics[0].partitions
        assert {number for number, code in results if not code} == accepted


def test_a_description_has_subscriptions_and_targets(client):
    Member(client, "one", subscribed_topic_names=(), subscribed_topic_regex="t.*")
    Member(client, "two")
    Member(client, "literal", subscribed_topic_names=("t*",))
    wait_until(lambda: describe(client).group_state == "Reconciling")
    one, two, literal = describe(client).members
    assert one[5:8] == ("/127.0.0.1", (), "t.*")
    assert (len(one.assignment[0][0].partitions), two.assignment[0]) == (4, ())
    assert [len(each.target_assignment[0][0].partitions) for each in (one, two)] == [2, 2]
    assert not literal.target_assignment[0]
    request = DescribeGroupsRequest(("g",))
    assert len(assigned_partitions(client.ask(request, 5).groups[0].members[0][5])) == 4
    assert client.ask(request, 6).groups[0].error_code == Code.GROUP_ID_NOT_FOUND


def test_a_group_with_only_offsets_has_no_protocol_type(client):
    assert commit_all(client, "refused", "missing", [0]) == {Code.UNKNOWN_TOPIC_OR_PARTITION}
    for offset in (-7, -1, 3):
        assert commit(client, offset, metadata="kept") == 0
        assert fetch(client)[1][1::2] == (offset, "kept")
    assert client.ask(ListGroupsRequest(), 5).groups == (("g", "", "Empty", "classic"),)
    assert client.ask(DescribeGroupsRequest(("g",)), 6).groups[0].protocol_type == ""


def test_a_deleted_offset_does_not_return_with_its_transaction(client):
    writer = Writer(client, "output")
    assert hold(writer, "", -1, 3) == 0
    row = (offset_delete.OffsetDeleteRequestPartition(1),)
    topics = tuple(offset_delete.OffsetDeleteRequestTopic(name, row) for name in ("t", "missing"))
    found = client.ask(offset_delete.OffsetDeleteRequest("g", topics), 0).topics
    assert [each.partitions[0].error_code for each in found] == [0, Code.UNKNOWN_TOPIC_OR_PARTITION]
    assert writer.end(0, commit=True) == (0, 1)
    assert fetch(client)[1][1] == -1


def test_a_commit_chooses_its_retention(running, client):
    hour_ms = 3_600_000
    for number, retention_ms in enumerate((hour_ms, -1, 1000 * hour_ms)):
        assert commit_all(client, "g", "t", [number], retention_ms) == {0}
    group = running.broker.coordinators.latest_for_group("g").shard.groups["g"]
    for hours, expired in ((0, []), (2, [0]), (500, [0, 1])):
        entries = offsets.expire(group, 10 * hour_ms, group.value.emptied_ms + hours * hour_ms)
        assert [each.value.partition for each in entries] == expired


def test_the_longest_group_name(running, client):
    name = "g" * 32_767
    client.create("wide", 130)
    assert commit_all(client, name, "t", range(4)) == {0}
    assert commit_all(client, name, "wide", range(130)) == {Code.INVALID_COMMIT_OFFSET_SIZE}
    wide = Member(client, "one", group_id=name, subscribed_topic_names=("wide",))
    assert wide.error == Code.GROUP_MAX_SIZE_REACHED
    (topic,) = client.ask(offset_fetch.OffsetFetchRequest(name, None), 5).topics
    assert [each.committed_offset for each in topic.partitions] == [5] * 4
    with Admin(running.address) as admin:
        admin.delete_group(name)
    assert not client.ask(ListGroupsRequest(), 5).groups
