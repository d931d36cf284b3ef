"""Share sessions, epochs, limits and permissions, in raw Kafka requests."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from streambus_broker.config.features import Feature
from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.kafka.share.sessions import PARTITIONS_MAX, SESSIONS_MAX
from streambus_client import Admin, Producer
from streambus_protocol import kafka
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages.api_versions import ApiVersionsRequest
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates
from tests.kafka.conftest import Site
from tests.kafka.differential.comparison import error_codes
from tests.queues.share_client import (
    ACCEPT,
    GAP,
    REJECT,
    RELEASE,
    RENEW,
    Member,
    ask,
    configure,
    lag,
)
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until
from tests.upgrades.releases import two_releases


@pytest.fixture
def broker():
    with EmbeddedBroker(kafka=True) as running:
        yield running


@pytest.fixture
def client(broker):
    with KafkaClient(broker.kafka_address) as connected:
        fill(connected)
        yield connected


def fill(client):
    client.create("t", config={"retention.ms": "-1"})
    client.produce("t", kafka.encode_record_batch([bytes(100)] * 200, base_timestamp_ms=0))
    assert configure(client, {"share.auto.offset.reset": "earliest"}) == 0
    ask(client, "FindCoordinator", coordinator_keys=["g"])


def errors(client, api, **fields):
    return set(error_codes(ask(client, api, **fields))) - {0}


def test_broker_can_forbid_creating_a_group_by_joining():
    with (
        EmbeddedBroker(kafka=True, auto_create_queues=False) as broker,
        KafkaClient(broker.kafka_address) as client,
        Admin(broker.address) as admin,
    ):
        fill(client)
        join = {"group_id": "g", "member_id": "a", "subscribed_topic_names": ["t"]}
        assert errors(client, "ShareGroupHeartbeat", **join) == {Code.GROUP_ID_NOT_FOUND}
        admin.create_queue("g", "t")
        assert Member(client).fetch(1).acquired_records == ((0, 0, 1),)


def test_a_fetch_acknowledges_before_it_acquires(client):
    member = Member(client)
    assert member.fetch(4).acquired_records == ((0, 3, 1),)
    found = member.fetch(1, (0, 3, [ACCEPT, RELEASE, GAP, REJECT]))
    assert (found.acknowledge_error_code, found.acquired_records) == (0, ((1, 1, 2),))
    assert [list(each.offsets) for each in kafka.iterate_records(found.records)] == [[1]]
    assert lag(client) == (1, 197)


@pytest.mark.parametrize(("accepted", "max_bytes"), [(0, 30_000), (0, 1), (90, 40_000)])
def test_only_the_first_batch_exceeds_the_byte_limit(client, accepted, max_bytes):
    client.produce("t", kafka.encode_record_batch([bytes(100)] * 200, base_timestamp_ms=0))
    member = Member(client)
    member.fetch(accepted + 1)
    assert member.acknowledge((0, accepted, [ACCEPT])) == 0
    for expected in ((accepted + 1, 199, 1), (200, 399, 1)):  # each batch has 22 KB
        response = member.send("ShareFetch", max_records=500, max_bytes=max_bytes)
        [found] = response.responses[0].partitions
        assert found.acquired_records == (expected,)
        assert len(list(kafka.iterate_record_batches(found.records))) == 1


def test_late_requests_of_an_abandoned_session_change_nothing(broker, client):
    old = Member(client)
    old.fetch(1)
    with KafkaClient(broker.kafka_address) as reconnected:
        new = Member(reconnected)
        new.fetch(1)
        late = [
            old.acknowledge((0, 0, [REJECT]), share_session_epoch=new.epoch),
            old.acknowledge(share_session_epoch=-1),
            old.send("ShareFetch", share_session_epoch=0).error_code,
        ]
        assert late == [Code.INVALID_SHARE_SESSION_EPOCH] * 3
        assert new.acknowledge((0, 1, [ACCEPT])) == 0


def test_one_bad_acknowledgement_fails_its_whole_partition(client):
    member, good = Member(client), (0, 0, [ACCEPT])
    member.fetch(3)
    for bad in (good, (2, 1, [ACCEPT]), (1, 2, []), (1, 1, [RENEW]), (1, 1, [5])):
        assert member.acknowledge(good, bad) == Code.INVALID_REQUEST
    assert member.acknowledge(good, (2, 2**63 - 1, [ACCEPT])) == Code.INVALID_RECORD_STATE
    assert member.acknowledge(good, share_session_epoch=99) == Code.INVALID_SHARE_SESSION_EPOCH
    assert member.acknowledge(good, member_id="b") == Code.SHARE_SESSION_NOT_FOUND
    assert member.acknowledge((0, 2, [RENEW]), is_renew_ack=True) == 0
    configure(client, {"share.renew.acknowledge.enable": "false"})
    assert member.acknowledge(good, (1, 2, [RENEW]), is_renew_ack=True) == Code.INVALID_RECORD_STATE
    assert member.acknowledge((0, 2, [ACCEPT])) == 0


def test_a_session_spans_connections_and_ends_with_the_one_that_opened_it(broker, client):
    member = Member(client)
    member.fetch(3)
    with KafkaClient(broker.kafka_address) as member.client:
        assert member.acknowledge((0, 0, [ACCEPT])) == 0
    with KafkaClient(broker.kafka_address) as member.client:
        member.epoch = 0
        member.fetch(197)
        assert member.acknowledge((1, 1, [ACCEPT])) == 0, "a new session keeps the locks"
    assert Member(client, "b").fetch(1).acquired_records == ((2, 2, 2),)


def test_the_lock_limit_is_no_error(client):
    configure(client, {"share.partition.max.record.locks": "100"})
    member = Member(client)
    assert member.fetch(500).acquired_records == ((0, 99, 1),)
    found = member.fetch(500, wait_ms=1)
    assert (found.error_code, found.acquired_records) == (0, ())
    assert member.fetch(500, (1, 99, [ACCEPT])).acquired_records == ((100, 198, 1),)


def test_a_connection_has_limited_sessions_and_partitions(client):
    def open_session(name, count=1):
        topics = [(bytes(16), [(each,) for each in range(count)])]
        return ask(client, "ShareFetch", group_id="g", member_id=name, topics=topics).error_code

    assert open_session("large", PARTITIONS_MAX + 1) == Code.SHARE_SESSION_LIMIT_REACHED
    codes = [open_session(str(each)) for each in range(SESSIONS_MAX + 1)]
    assert codes == [0] * SESSIONS_MAX + [Code.SHARE_SESSION_LIMIT_REACHED]


def test_records_beyond_the_conversion_limit_wait_for_the_next_fetch(broker, client):
    with Producer(broker.address, compression="zstd") as producer:
        for _ in range(30):
            producer.send("t", bytes(900_000))
    member, offsets = Member(client), []
    while len(offsets) < 230:
        found = member.fetch(500)
        sent = [each for batch in kafka.iterate_records(found.records) for each in batch.offsets]
        assert found.acquired_records == ((len(offsets), sent[-1], 1),)
        assert sum(each >= 200 for each in sent) < 20
        offsets += sent


def test_new_partitions_raise_the_member_epoch(client):
    member = Member(client)
    epoch = member.joined.member_epoch
    assert member.beat(epoch).assignment is None
    assert not errors(client, "CreatePartitions", topics=[("t", 2, None)], timeout_ms=60_000)
    for _ in range(2):  # the first response may be lost
        told = member.beat(epoch)
        assert (told.member_epoch, told.assignment[0]) == (epoch + 1, ((member.topic_id, (0, 1)),))
    assert member.beat(epoch + 1).assignment is None
    assert member.beat(epoch + 2).error_code == Code.FENCED_MEMBER_EPOCH


def test_latest_also_applies_to_a_topic_that_is_younger_than_the_group(broker):
    with KafkaClient(broker.kafka_address) as client:
        ask(client, "FindCoordinator", coordinator_keys=["g"])
        assert not errors(client, "AlterShareGroupOffsets", group_id="g")
        fill(client)
        configure(client, {"share.auto.offset.reset": "latest"})
        assert Member(client).fetch(1, wait_ms=1).acquired_records == ()
        assert lag(client) == (200, 0)


def test_only_an_empty_group_can_be_reset_or_deleted(client):
    changes = {
        "AlterShareGroupOffsets": ({"group_id": "g", "topics": [("t", [(0, 150)])]}, (150, 50)),
        "DeleteShareGroupOffsets": ({"group_id": "g", "topics": [("t",)]}, (-1, -1)),
        "DeleteGroups": ({"groups_names": ["g"]}, (-1, -1)),
    }
    for api, (fields, expected) in changes.items():
        member = Member(client)
        member.fetch(1)
        assert errors(client, api, **fields) == {Code.NON_EMPTY_GROUP}
        assert member.acknowledge(share_session_epoch=-1) == member.beat(-1).error_code == 0
        assert not errors(client, api, **fields)
        assert lag(client) == expected


def test_a_name_has_one_group_type(client):
    offsets = [{"topic_id": Member(client).topic_id, "partitions": [(0, 1)]}]
    assert not errors(client, "OffsetCommit", group_id="c", topics=offsets)
    listed = sorted(ask(client, "ListGroups").groups)
    assert listed == [("c", "", "Empty", "classic"), ("g", "share", "Stable", "share")]
    assert errors(client, "JoinGroup", group_id="g") == {Code.INCONSISTENT_GROUP_PROTOCOL}
    for api, fields in {
        "OffsetCommit": {"group_id": "g", "topics": offsets},
        "OffsetDelete": {"group_id": "g"},
        "DescribeGroups": {"groups": ["g"]},
        "ConsumerGroupDescribe": {"group_ids": ["g"]},
        "ShareGroupDescribe": {"group_ids": ["c"]},
        "AlterShareGroupOffsets": {"group_id": "c"},
        "ShareGroupHeartbeat": {"group_id": "c", "member_id": "m", "subscribed_topic_names": ["t"]},
    }.items():
        assert errors(client, api, **fields) == {Code.GROUP_ID_NOT_FOUND}, api


def test_a_member_over_its_quota_is_throttled_and_acquires_nothing(client):
    member = Member(client)
    member.fetch(1)
    quota = ([("client-id", "streambus")], [("consumer_byte_rate", 10.0, False)])
    assert not errors(client, "AlterClientQuotas", entries=[quota])
    assert member.send("ShareFetch", max_records=50).throttle_time_ms > 100_000
    found = member.fetch(50, (0, 0, [ACCEPT]), wait_ms=1)
    assert (found.acknowledge_error_code, found.acquired_records) == (0, ())


def test_permissions_are_checked_and_audited(tmp_path):
    certificates = Certificates(tmp_path)
    root, ann = certificates.user("admin"), certificates.user("ann")
    config = config_for(tmp_path / "d", security=certificates.broker(1), kafka_listen="127.0.0.1:0")
    with (
        EmbeddedBroker(config) as broker,
        Admin(broker.address, security=root) as admin,
        KafkaClient(broker.kafka_address, root.context()) as owner,
        KafkaClient(broker.kafka_address, ann.context()) as client,
    ):
        fill(owner)
        owner.create("dead")
        admin.alter_grants("ann", add=["read t", "read group:g", "manage group:g"])
        letters = {"errors.deadletterqueue.topic.name": "dead"}
        assert configure(client, letters) == Code.GROUP_AUTHORIZATION_FAILED
        admin.alter_grants("ann", add=["write dead"])
        assert configure(client, letters) == 0
        assert not errors(client, "AlterShareGroupOffsets", group_id="g", topics=[("t", [(0, 7)])])
        member = Member(client)
        assert member.fetch(1).acquired_records == ((7, 7, 1),)
        admin.alter_grants("ann", remove=["read t"])
        found = member.fetch(1, (7, 7, [ACCEPT]))
        assert found.error_code == found.acknowledge_error_code == Code.TOPIC_AUTHORIZATION_FAILED
        assert (lag(client), lag(owner)) == ((-1, -1), (7, 193))
        wait_until(lambda: "queue_fetch topic t" in str(admin.audit_log()))
        assert "alter_group" in str(admin.audit_log())


@pytest.mark.parametrize("level", [Feature.QUEUES.level - 1, Feature.QUEUES.level])
def test_share_groups_need_their_cluster_level(level):
    with (
        two_releases(level),
        EmbeddedBroker(kafka=True) as broker,
        KafkaClient(broker.kafka_address) as client,
    ):
        client.create("dead")
        enable = [(2, "dead", [("errors.deadletterqueue.group.enable", "true")])]

        enabled = [
            "share.version" in str(client.ask(ApiVersionsRequest(), 4).finalized_features),
            not configure(client, {"share.session.timeout.ms": "50000"}),
            not configure(client, {"share.delivery.count.limit": "3"}),
            not errors(client, "AlterConfigs", resources=enable),
        ]

        apis = ("ShareGroupHeartbeat", "ShareFetch", "AlterShareGroupOffsets")
        enabled += (Code.UNSUPPORTED_VERSION not in errors(client, api) for api in apis)
        assert set(enabled) == {level == Feature.QUEUES.level}, enabled
        assert not errors(client, "AlterConfigs", resources=[(32, "g", [])])


def test_other_brokers_name_the_leader_and_report_its_lag(tmp_path):
    with ExitStack() as stack:
        site = Site(stack, tmp_path, 3, "--broker-timeout-ms", "30000")
        clients = [stack.enter_context(KafkaClient(each)) for each in site.kafka.split(",")]
        [found] = ask(clients[0], "FindCoordinator", coordinator_keys=["g"]).coordinators
        client, leader = clients[found.node_id - 1], found.node_id % 3 + 1
        assert not errors(client, "CreateTopics", topics=[("t", -1, -1, [(0, [leader])])])
        site.producer.send("t", b"job")
        assert not errors(client, "AlterShareGroupOffsets", group_id="g", topics=[("t", [(0, 0)])])
        wait_until(lambda: lag(client) == (0, 1))
        member = Member(client)
        fetched = member.send("ShareFetch", max_records=1)
        for response in (fetched, member.send("ShareAcknowledge", (0, 0, [ACCEPT]))):
            [found], [endpoint] = response.responses[0].partitions, response.node_endpoints
            assert found.error_code == Code.NOT_LEADER_OR_FOLLOWER
            assert found.current_leader.leader_id == endpoint.node_id == leader


def test_only_fast_members_get_more_of_their_last_batch(client, monkeypatch):
    monkeypatch.setattr("streambus_broker.queues.scanner._SLICE_S", 60)
    for _ in range(2):
        client.produce("t", kafka.encode_record_batch([b"v"] * 3000, base_timestamp_ms=0))
    member = Member(client)
    [held] = member.fetch(500).acquired_records
    steps = [(0, 500, 0, 999), (60, 100, 0, 1099), (60, 500, 1, 1599), (60, 500, 0, 3199)]
    for fast_s, count, mode, last in steps:
        monkeypatch.setattr("streambus_broker.kafka.share.sessions._FAST_S", fast_s)
        limits = {"max_records": count, "share_acquire_mode": mode}
        response = member.send("ShareFetch", (*held[:2], [ACCEPT]), **limits)
        [held] = response.responses[0].partitions[0].acquired_records
        assert held[1] == last
