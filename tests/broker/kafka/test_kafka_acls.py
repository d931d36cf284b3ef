"""Kafka's ACLs: storage, authorization, and their relation to grants."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.controller import state_machine
from streambus_broker.controller.acl_checks import is_allowed
from streambus_broker.controller.acls import Acl
from streambus_broker.controller.commands import (
    AlterAcls,
    AlterGrants,
    RegisterBroker,
    RemoveUser,
    Restore,
    decode_command,
    encode_command,
)
from streambus_broker.controller.grants import parse_grant
from streambus_broker.controller.state import ClusterState
from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.kafka.acls import Filter, acls_to_grants, grant_to_acls
from streambus_broker.schemas.permissions import Permissions
from streambus_broker.security.principal import Principal
from streambus_client import Admin, Producer
from streambus_client.errors import NotAllowedError
from streambus_protocol import AclBinding
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka import encode_record_batch
from streambus_protocol.kafka.messages import (
    add_partitions_to_txn,
    create_acls,
    create_topics,
    delete_acls,
    delete_topics,
    describe_acls,
    describe_configs,
    describe_producers,
    describe_topic_partitions,
    find_coordinator,
    init_producer_id,
    list_offsets,
    metadata,
    offset_for_leader_epoch,
)
from tests.broker.conftest import config_for
from tests.broker.kafka.test_kafka_grants import codes_of
from tests.broker.secured import Certificates
from tests.broker.security.test_grants import secured  # noqa: F401 - a fixture
from tests.queues.share_client import ask
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from tests.broker.security.test_grants import Secured

ANY, ALL, READ, WRITE, CREATE, DELETE, ALTER, DESCRIBE = range(1, 9)
DESCRIBE_CONFIGS, ALTER_CONFIGS, IDEMPOTENT_WRITE = 10, 11, 12
TOPIC, GROUP, CLUSTER = 2, 3, 4
MATCH, LITERAL, PREFIXED = 2, 3, 4
DENY, ALLOW = 2, 3


def acl(operation: int, name: str = "t", pattern: int = LITERAL, kind: int = TOPIC) -> Acl:
    return Acl(kind, name, pattern, "User:bob", "*", operation, ALLOW)


@pytest.mark.parametrize(
    "text",
    [
        "read t",
        "write orders.*",
        "manage *",
        "read group:g",
        "manage group:g",
        "write transaction:x*",
    ],
)
def test_grant_round_trips_through_its_rules(text: str) -> None:
    grant = parse_grant(text)
    assert acls_to_grants(grant_to_acls("bob", grant)) == ({"bob": [grant]}, {})


@pytest.mark.parametrize("text", ["read t", "operate"])
def test_only_grants_of_users_are_listed(text: str) -> None:
    assert list(grant_to_acls("bob", parse_grant(text)))
    assert not list(grant_to_acls("role:ops", parse_grant(text)))


def test_overly_permissive_rules_are_refused() -> None:
    grants, refused = acls_to_grants(
        [acl(WRITE), acl(DESCRIBE), acl(CREATE)]
    )  # kafka-acls --producer
    assert grants == {"bob": [parse_grant("write t")]}
    assert list(refused) == [2]
    others = (
        acl(READ)._replace(permission_type=DENY),
        acl(READ)._replace(host="10.0.0.1"),
        acl(READ)._replace(principal="User:*"),
        acl(ALL, "kafka-cluster", kind=CLUSTER),
        acl(DESCRIBE, "alone"),
        acl(READ, "orders*"),  # no pattern in Kafka
    )
    grants, refused = acls_to_grants(others)
    assert (grants, sorted(refused)) == ({}, [0, 1, 2, 3, 4, 5])


def test_filters() -> None:
    rules = [acl(READ, "orders"), acl(READ, "ord", PREFIXED), acl(READ, "*"), acl(READ, "other")]

    def found(**given):
        return [rule.resource_name for rule in rules if Filter(**given).matches(rule)]

    assert found() == ["orders", "ord", "*", "other"]
    assert found(resource_name="orders") == ["orders"]
    assert found(resource_name="orders", pattern_type=MATCH) == ["orders", "ord", "*"]
    assert found(pattern_type=PREFIXED) == ["ord"]
    assert found(operation=WRITE) == found(principal="User:eve") == found(resource_type=GROUP) == []
    assert found(resource_name="") == found(principal="") == []


def deny(*args, **kwargs):
    return acl(*args, **kwargs)._replace(permission_type=DENY)


def for_all(one):
    return one._replace(principal="User:*")


def on_cluster(operation):
    return acl(operation, "kafka-cluster", kind=CLUSTER)


def state_with(acls, *grants):
    state = ClusterState()
    state.adopt(state_machine.plan(state, AlterGrants("bob", tuple(map(parse_grant, grants)), ())))
    state.adopt(
        state_machine.plan(
            state, decode_command(encode_command(AlterAcls(tuple(map(tuple, acls)))))
        )
    )
    return state


BOB = Principal("d", "user", "bob")
ON_TOPIC = {"read", "write", "create", "delete", "alter", "describe", "manage", "inspect"}
ON_TOPIC |= {"describe_configs", "alter_configs"}
SEES = {"describe", "inspect"}


@pytest.mark.parametrize(
    ("acls", "grants", "allowed"),
    [
        ([acl(ALL)], (), ON_TOPIC),
        ([acl(ALL, "t2"), acl(ALL, "t*"), acl(ALL, kind=GROUP)], (), set()),
        ([acl(READ, "t", PREFIXED)], (), {"read", *SEES}),
        ([acl(ALL, "*", PREFIXED)], (), set()),
        ([for_all(acl(WRITE, "*"))], (), {"write", *SEES}),
        ([acl(CREATE)], (), {"create"}),
        ([on_cluster(ALL)], (), {"create"}),
        ([acl(ALTER_CONFIGS)], (), {"alter_configs", "describe_configs"}),
        ([acl(ALL, "*"), deny(ALL)], (), set()),
        ([acl(ALL), for_all(deny(DELETE, "t", PREFIXED))], (), ON_TOPIC - {"delete", "manage"}),
        ([acl(READ), deny(DESCRIBE)], (), {"read"}),
        ([acl(READ), deny(DESCRIBE_CONFIGS)], (), {"read", "describe"}),
        ([deny(WRITE)], ("admin",), ON_TOPIC - {"write"}),
        ([deny(READ)], ("read t",), {"describe_configs", *SEES}),
    ],
)
def test_acls_and_grants_are_evaluated_together(acls, grants, allowed):
    state = state_with(acls, *grants)
    assert {each for each in ON_TOPIC if is_allowed(state, BOB, each, "topic", "t")} == allowed
    assert is_allowed(state, BOB._replace(name="admin"), "manage", "topic", "t")


def test_a_denied_prefix_covers_the_offsets_topic_and_the_registry():
    state = state_with([acl(ALL, "*"), deny(ALL, "__consumer", PREFIXED), deny(WRITE)])
    assert not is_allowed(state, BOB, "read", "topic", "__coordination")
    assert Permissions(state, BOB).allows("write", "t2-value")
    assert not Permissions(state, BOB).allows("write", "t-value")


def test_alter_on_the_cluster_makes_no_administrator():
    state = state_with([on_cluster(ALL)])
    assert is_allowed(state, BOB, "manage", "acls")
    assert is_allowed(state, BOB, "manage", "user", "eve")
    assert not is_allowed(state, BOB, "manage", "user", "admin")
    assert not is_allowed(state, BOB, "manage", "grants")
    state.adopt(state_machine.plan(state, AlterGrants("desk", (parse_grant("manage user:*"),), ())))
    assert not is_allowed(state, BOB._replace(name="desk"), "manage", "user", "bob")


def test_acls_survive_a_snapshot_and_a_restore():
    saved, loaded = state_with([acl(READ, "*"), deny(READ)]), ClusterState()
    loaded.load(saved.encode())
    assert list(loaded.acls) == [acl(READ, "*"), deny(READ)]
    state = state_with([acl(WRITE)])
    state.adopt(state_machine.plan(state, RegisterBroker(1, b"i", b"s", "h", 1, None)))
    state.adopt(state_machine.plan(state, Restore(saved.encode())))
    assert set(state.acls) == {*saved.acls, acl(WRITE)}


def test_a_removed_user_keeps_only_the_acls_that_deny():
    state = state_with([acl(READ), deny(WRITE), for_all(acl(WRITE))])
    state.adopt(state_machine.plan(state, RemoveUser("bob")))
    assert set(state.acls) == {deny(WRITE), for_all(acl(WRITE))}


class AclClient(KafkaClient):
    def add(self, *acls):
        request = create_acls.CreateAclsRequest(tuple(create_acls.AclCreation(*e) for e in acls))
        (code,) = {one.error_code for one in self.ask(request, 3).results}
        return code

    def remove(self, *filters):
        named = tuple(delete_acls.DeleteAclsFilter(*each) for each in filters)
        results = self.ask(delete_acls.DeleteAclsRequest(named), 3).filter_results
        return results[0].error_code or [Acl(*e[2:]) for one in results for e in one.matching_acls]

    def listed(self):
        found = self.ask(describe_acls.DescribeAclsRequest(*Filter()), 3)
        return found.error_code or {Acl(*r[:3], *one) for r in found.resources for one in r.acls}


@pytest.fixture
def root(secured):  # noqa: F811 - the fixture
    secured.grant()
    with AclClient(secured.kafka_address, secured.root.context()) as client:
        yield client
        client.remove(Filter())


def test_acls_are_listed_and_deleted_as_written(root):
    acls = {acl(ALL), acl(CREATE), acl(DESCRIBE, "o", PREFIXED), for_all(deny(READ, "*"))}
    acls |= {on_cluster(IDEMPOTENT_WRITE), acl(READ)._replace(principal="User:CN=app")}
    assert root.add(*acls) == root.add(acl(ALL)) == 0
    assert root.listed() == acls
    assert root.remove(acl(ALL), acl(WRITE)) == [acl(ALL)]
    assert root.listed() == acls - {acl(ALL)}


@pytest.mark.parametrize(
    "change",
    [{"host": "10.0.0.1/99"}, {"principal": "bob"}, {"operation": ANY}, {"pattern_type": MATCH}],
)
def test_one_invalid_acl_refuses_the_whole_request(root, change):
    assert root.add(acl(ALL, "*"), deny(ALL)._replace(**change)) == Code.INVALID_REQUEST
    assert root.listed() == set()


def test_a_change_applies_to_open_connections_of_both_ports(secured, root):  # noqa: F811
    with (
        AclClient(secured.kafka_address, secured.bob.context()) as bob,
        Producer(secured.address, security=secured.bob) as producer,
    ):
        for end_access in (lambda: root.remove(acl(ALL)), lambda: root.add(deny(ALL, "*"))):
            root.add(acl(ALL), acl(WRITE, "t2"))
            for _ in range(3):  # fills the caches and opens the fast paths
                assert bob.fetch("t", wait_ms=0).error_code == 0
                producer.send("t", b"v")
            end_access()
            assert bob.fetch("t").error_code == Code.TOPIC_AUTHORIZATION_FAILED
            with pytest.raises(NotAllowedError):
                producer.send("t", b"v")
        assert bob.listed() == bob.add(acl(ALL)) == Code.CLUSTER_AUTHORIZATION_FAILED


def test_a_consumer_group_heartbeat_needs_describe_and_a_fetch_needs_read(secured, root):  # noqa: F811
    join = {"group_id": "g", "member_id": "m", "rebalance_timeout_ms": 1000, "topic_partitions": []}
    root.add(acl(READ, "g", kind=GROUP))
    with AclClient(secured.kafka_address, secured.bob.context()) as bob:
        ask(bob, "FindCoordinator", coordinator_keys=["g"])
        for expected in (Code.TOPIC_AUTHORIZATION_FAILED, 0):
            response = ask(bob, "ConsumerGroupHeartbeat", **join, subscribed_topic_names=["t"])
            assert response.error_code == expected
            root.add(acl(DESCRIBE))
        assert bob.fetch("t").error_code == Code.TOPIC_AUTHORIZATION_FAILED


def test_create_allows_neither_altering_nor_deleting(secured, root):  # noqa: F811
    root.add(acl(CREATE, "new", PREFIXED), acl(WRITE, "new", PREFIXED))
    new = create_topics.CreatableTopic("new1", 1, 1)
    with (
        KafkaClient(secured.kafka_address, secured.bob.context()) as bob,
        Admin(secured.address, security=secured.bob) as admin,
    ):
        assert not bob.ask(create_topics.CreateTopicsRequest((new,), 5000), 5).topics[0].error_code
        admin.create_topic("new2")
        (refused,) = bob.ask(delete_topics.DeleteTopicsRequest((), ("new1",), 1000), 5).responses
        assert refused.error_code == Code.TOPIC_AUTHORIZATION_FAILED
        with pytest.raises(NotAllowedError):
            admin.delete_topic("new2")
        root.add(acl(ALTER_CONFIGS, "new2"))
        admin.alter_topic("new2", config={"retention_ms": "1000"})
        with pytest.raises(NotAllowedError):
            admin.alter_topic("new2", partitions=9)


def test_grants_are_listed_and_deleted_as_acls(secured, root):  # noqa: F811
    secured.grant("read t", "write t", "manage t", "read t2", "manage o*")
    assert {acl(READ), acl(WRITE), acl(DELETE), acl(ALTER, "o", PREFIXED)} <= root.listed()
    assert root.remove(acl(ALL), acl(ALL, "t2")) == [acl(ALL)]
    assert root.remove(acl(DELETE, "o", PREFIXED)) == [acl(DELETE, "o", PREFIXED)]
    assert secured.admin.alter_grants()["bob"] == ("read t2",)
    assert root.listed() == {acl(READ, "t2"), acl(CREATE, "o", PREFIXED), acl(ALTER, "o", PREFIXED)}


def test_below_level_3_a_request_becomes_grants_or_is_refused_whole(tmp_path):
    certificates = Certificates(tmp_path)
    config = config_for(
        tmp_path / "data", security=certificates.broker(1), kafka_listen="127.0.0.1:0"
    )
    tls = certificates.user("admin").context()
    with EmbeddedBroker(config) as broker, AclClient(broker.kafka_address, tls) as root:
        state = broker.broker.node.state
        state.cluster = state.cluster._replace(level=2)
        assert root.add(acl(WRITE, "*"), deny(WRITE)) == Code.INVALID_REQUEST
        assert root.listed() == set()
        assert root.add(acl(ALL)) == 0
        assert (len(state.grants["bob"]), len(state.acls)) == (3, 0)
        assert root.remove(acl(READ), acl(CREATE)) == Code.INVALID_REQUEST
        assert len(root.remove(acl(CREATE), acl(DELETE), acl(ALTER))) == 3
        assert root.listed() == {acl(READ), acl(WRITE)}
        assert root.add(acl(ALL)) == 0
        assert root.remove(acl(ALL)) == [acl(ALL)]
        assert not state.grants


def test_only_a_rule_for_the_offsets_topic_opens_it(secured: Secured, root) -> None:  # noqa: F811 - the fixture
    name = "__consumer_offsets"
    secured.grant("read *", f"read {name}")
    with KafkaClient(secured.kafka_address, secured.bob.context()) as bob:
        assert bob.fetch(name).error_code == Code.TOPIC_AUTHORIZATION_FAILED
        secured.grant()
        acls = {acl(READ, name, kind=kind) for kind in (TOPIC, GROUP)}
        root.add(*acls)
        assert root.listed() == acls
        assert bob.fetch(name).error_code != Code.TOPIC_AUTHORIZATION_FAILED


def test_a_migrated_acl_for_the_offsets_topic_is_listed_and_deleted(secured: Secured, root):  # noqa: F811 - the fixture
    rule = acl(READ, "__consumer_offsets")
    secured.admin.alter_acls(add=[AclBinding(*rule)])
    assert root.listed() == {rule}
    assert root.remove(rule) == [rule]
    assert not secured.admin.alter_acls()


def test_one_request_allows_all_topics_and_denies_one(secured: Secured, root):  # noqa: F811 - the fixture
    secured.grant()
    root.create("open")
    assert root.add(acl(WRITE, "*"), acl(WRITE, "t")._replace(permission_type=DENY)) == 0
    batch = encode_record_batch([b"v"], base_timestamp_ms=-1)
    with KafkaClient(secured.kafka_address, secured.bob.context()) as bob:
        assert bob.produce("t", batch).error_code == Code.TOPIC_AUTHORIZATION_FAILED
        assert bob.produce("open", batch).error_code == 0


def test_broker_settings_need_a_permission_on_the_cluster(secured: Secured):  # noqa: F811 - the fixture
    secured.grant("read *")
    broker = describe_configs.DescribeConfigsResource(4, "1", None)
    with KafkaClient(secured.kafka_address, secured.bob.context()) as bob:
        [result] = bob.ask(describe_configs.DescribeConfigsRequest((broker,)), 4).results
    assert result.error_code == Code.CLUSTER_AUTHORIZATION_FAILED


def descriptions(client, topic):
    """Yield the name and the response of each request that describes a topic."""
    pages, epochs = describe_topic_partitions, offset_for_leader_epoch
    settings = describe_configs.DescribeConfigsResource(TOPIC, topic, None)
    latest = list_offsets.ListOffsetsTopic(topic, (list_offsets.ListOffsetsPartition(0, -1, -1),))
    epoch = epochs.OffsetForLeaderTopic(topic, (epochs.OffsetForLeaderPartition(0, -1, 0),))
    producers = describe_producers.TopicRequest(topic, (0,))
    for request, version in (
        (metadata.MetadataRequest((metadata.MetadataRequestTopic(name=topic),), False), 9),
        (pages.DescribeTopicPartitionsRequest((pages.TopicRequest(topic),)), 0),
        (describe_configs.DescribeConfigsRequest((settings,)), 4),
        (list_offsets.ListOffsetsRequest(-1, 0, (latest,)), 4),
        (epochs.OffsetForLeaderEpochRequest(-1, (epoch,)), 4),
        (describe_producers.DescribeProducersRequest((producers,)), 0),
    ):
        yield type(request).__name__, client.ask(request, version)


def listings(client):
    """Yield the name of each API that lists all topics, and the topics."""
    for api, request, version in (
        ("Metadata", metadata.MetadataRequest(None), 9),
        ("DescribeTopicPartitions", describe_topic_partitions.DescribeTopicPartitionsRequest(), 0),
    ):
        yield api, {topic.name for topic in client.ask(request, version).topics}


def test_only_native_clients_describe_the_offsets_topic_without_a_rule(secured: Secured, root):  # noqa: F811 - the fixture
    name, denied = "__consumer_offsets", Code.TOPIC_AUTHORIZATION_FAILED
    secured.grant("read t", "read group:g")
    with (
        KafkaClient(secured.kafka_address, secured.bob.context()) as bob,
        Admin(secured.address, security=secured.bob) as native,
    ):
        wait_until(lambda: not bob.ask(find_coordinator.FindCoordinatorRequest("g"), 3).error_code)
        assert native.describe_topic("__coordination").partitions
        assert [api for api, each in descriptions(bob, name) if denied not in codes_of(each)] == []
        assert [names for _, names in listings(bob)] == [{"t"}] * 2
        root.add(acl(ALL, name))
        assert [api for api, each in descriptions(bob, name) if denied in codes_of(each)] == []
        assert [names for _, names in listings(bob)] == [{"t", name}] * 2


def test_a_transaction_adds_only_topics_that_its_user_may_write(secured: Secured) -> None:  # noqa: F811 - the fixture
    secured.grant("write transaction:x", "write other")
    with KafkaClient(secured.kafka_address, secured.bob.context()) as bob:
        bob.ask(find_coordinator.FindCoordinatorRequest("x", 1), 3)
        initialize = init_producer_id.InitProducerIdRequest("x", 60_000)
        wait_until(lambda: not bob.ask(initialize, 4).error_code)
        given = bob.ask(initialize, 4)
        topics = (add_partitions_to_txn.AddPartitionsToTxnTopic("t", (0,)),)
        request = add_partitions_to_txn.AddPartitionsToTxnRequest(
            (), "x", given.producer_id, given.producer_epoch, topics
        )
        answer = bob.ask(request, 3).results_by_topic_v3_and_below
    assert answer == (("t", ((0, Code.TOPIC_AUTHORIZATION_FAILED),)),)


def test_produce_needs_permission_on_its_transactional_id(secured: Secured) -> None:  # noqa: F811 - the fixture
    secured.grant("write t")
    with KafkaClient(secured.kafka_address, secured.bob.context()) as bob:
        refused = bob.produce("t", b"", name="foreign")
    assert refused.error_code == Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED


def test_broker_without_certificates_has_no_rules() -> None:
    with EmbeddedBroker(kafka=True) as broker, KafkaClient(broker.kafka_address or "") as client:
        answer = client.ask(
            describe_acls.DescribeAclsRequest(ANY, None, ANY, None, None, ANY, ANY), 3
        )
        assert answer.error_code == Code.SECURITY_DISABLED
