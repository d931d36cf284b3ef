"""Kafka's access rules are grants: nobody gets more than a rule says."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.controller.grants import parse_grant
from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.kafka.acls import Acl, acls_of, fits, wanted
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import (
    add_partitions_to_txn,
    create_acls,
    delete_acls,
    describe_acls,
    find_coordinator,
    init_producer_id,
)
from tests.broker.test_grants import secured  # noqa: F401 - a fixture
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from tests.broker.test_grants import Secured

ANY, ALL, READ, WRITE, CREATE, DELETE, ALTER, DESCRIBE = range(1, 9)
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
def test_grant_comes_back_from_its_rules(text: str) -> None:
    grant = parse_grant(text)
    assert wanted(acls_of("bob", grant)) == ({"bob": [grant]}, {})


def test_what_allows_too_much_is_refused() -> None:
    grants, refused = wanted([acl(WRITE), acl(DESCRIBE), acl(CREATE)])  # kafka-acls --producer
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
    grants, refused = wanted(others)
    assert (grants, sorted(refused)) == ({}, [0, 1, 2, 3, 4, 5])


def test_filters() -> None:
    rules = [acl(READ, "orders"), acl(READ, "ord", PREFIXED), acl(READ, "*"), acl(READ, "other")]
    everything = Acl(ANY, "", ANY, "", "", ANY, ANY)

    def found(**changes: object) -> list[str]:
        asked = everything._replace(**changes)  # type: ignore[arg-type]  # by name
        return [rule.resource_name for rule in rules if fits(asked, rule)]

    assert found() == ["orders", "ord", "*", "other"]
    assert found(resource_name="orders") == ["orders"]
    assert found(resource_name="orders", pattern_type=MATCH) == ["orders", "ord", "*"]
    assert found(pattern_type=PREFIXED) == ["ord"]
    assert found(operation=WRITE) == found(principal="User:eve") == found(resource_type=GROUP) == []


def test_rules_of_a_running_broker(secured: Secured) -> None:  # noqa: F811 - the fixture
    secured.grant()
    asked = (ANY, None, ANY, "User:bob", None, ANY, ANY)
    with KafkaClient(secured.kafka_address, secured.root.context()) as client:
        creations = tuple(
            create_acls.AclCreation(*each) for each in (acl(READ), acl(WRITE), acl(CREATE))
        )
        made = client.ask(create_acls.CreateAclsRequest(creations), 3).results
        assert [one.error_code for one in made] == [0, 0, Code.INVALID_REQUEST]
        assert set(secured.admin.alter_grants()["bob"]) == {"read t", "write t"}
        (resource,) = client.ask(describe_acls.DescribeAclsRequest(*asked), 3).resources
        assert (resource.resource_name, [one.operation for one in resource.acls]) == (
            "t", [READ, WRITE]
        )  # fmt: skip
        filters = (delete_acls.DeleteAclsFilter(*asked[:5], WRITE, ANY),)
        (deleted,) = client.ask(delete_acls.DeleteAclsRequest(filters), 3).filter_results
        assert [one.operation for one in deleted.matching_acls] == [WRITE]
        assert secured.admin.alter_grants()["bob"] == ("read t",)
    with KafkaClient(secured.kafka_address, secured.bob.context()) as client:
        refused = client.ask(describe_acls.DescribeAclsRequest(*asked), 3)
        assert refused.error_code == Code.CLUSTER_AUTHORIZATION_FAILED


def test_only_a_rule_for_the_offsets_topic_opens_it(secured: Secured) -> None:  # noqa: F811 - the fixture
    name = "__consumer_offsets"
    secured.grant("read *", f"read {name}")
    with KafkaClient(secured.kafka_address, secured.bob.context()) as bob:
        assert bob.fetch(name).error_code == Code.TOPIC_AUTHORIZATION_FAILED
        secured.grant()
        rules = (create_acls.AclCreation(*acl(READ, name, kind=kind)) for kind in (TOPIC, GROUP))
        with KafkaClient(secured.kafka_address, secured.root.context()) as root:
            root.ask(create_acls.CreateAclsRequest(tuple(rules)), 3)
        granted = set(secured.admin.alter_grants()["bob"])
        assert granted == {"read __coordination", f"read group:{name}"}
        assert bob.fetch(name).error_code != Code.TOPIC_AUTHORIZATION_FAILED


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


def test_broker_without_certificates_has_no_rules() -> None:
    with EmbeddedBroker(kafka=True) as broker, KafkaClient(broker.kafka_address or "") as client:
        answer = client.ask(
            describe_acls.DescribeAclsRequest(ANY, None, ANY, None, None, ANY, ANY), 3
        )
        assert answer.error_code == Code.SECURITY_DISABLED
