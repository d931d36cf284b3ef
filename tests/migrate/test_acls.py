"""Kafka ACLs become grants without widening any permission."""

from __future__ import annotations

import pytest

from streambus_broker.controller.grants import parse_grant
from streambus_migrate.acls import (
    ALL,
    ALTER,
    CLUSTER,
    CREATE,
    DELETE,
    DENY,
    DESCRIBE,
    GROUP,
    PREFIXED,
    READ,
    TOPIC,
    TRANSACTION,
    WRITE,
    Rule,
    convert_acls,
    user_of,
)

ALLOW, LITERAL, ALTER_CONFIGS, IDEMPOTENT_WRITE = 3, 3, 11, 12


def rule(
    operation: int, name: str = "orders", resource: int = TOPIC, *, user: str = "alice",
    permission: int = ALLOW, pattern: int = LITERAL, host: str = "*",
) -> Rule:  # fmt: skip
    return Rule(f"User:{user}", host, operation, permission, resource, name, pattern)


def test_rules_with_a_counterpart_are_granted() -> None:
    converted = convert_acls(
        [
            rule(READ), rule(DESCRIBE), rule(WRITE, "log.", pattern=PREFIXED),
            rule(READ, "*", GROUP), rule(WRITE, "x", TRANSACTION), rule(DESCRIBE, "x", TRANSACTION),
            *(rule(each, "own") for each in (CREATE, DELETE, ALTER)),
            rule(IDEMPOTENT_WRITE, "kafka-cluster", CLUSTER), rule(ALL, "all", user="CN=bob,O=x"),
        ]
    )  # fmt: skip
    assert converted.undecided == []
    assert converted.grants == {
        "alice": (
            "read orders",
            "write log.*",
            "read group:*",
            "write transaction:x",
            "manage own",
        ),
        "bob": ("read all", "write all", "manage all"),
    }
    for grants in converted.grants.values():
        assert [str(parse_grant(each)) for each in grants] == list(grants)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        (rule(READ, host="10.0.0.1"), "cannot be restricted to hosts"),
        (rule(READ, user="*"), "all users"),
        (rule(ALTER), "`manage` allows"),
        (rule(DESCRIBE), "no describe-only grant"),
        (rule(ALTER, "kafka-cluster", CLUSTER), "allow more"),
        (rule(READ, "__consumer_offsets"), "read __coordination"),
        (rule(READ, "orders*"), "literally"),
        (rule(READ, "group:billing"), "no grant can express this name"),
        (rule(READ, "two words", GROUP), "no grant can express this name"),
    ],
    ids=["host", "everybody", "part", "describe", "cluster", "offsets", "star", "colon", "space"],
)
def test_rules_without_equivalent_need_manual_review(given: Rule, said: str) -> None:
    converted = convert_acls([given])
    assert converted.grants == {}
    [(listed, reason)] = converted.undecided
    assert listed == given
    assert said in reason


def test_denied_permission_is_not_granted() -> None:
    denied = rule(READ, "orders.secret", permission=DENY, user="*")
    whole = rule(READ, "orders.", pattern=PREFIXED)
    converted = convert_acls([denied, whole, rule(WRITE, "orders.secret"), rule(READ, "others")])
    assert converted.grants == {"alice": ("write orders.secret", "read others")}
    assert [each for each, _ in converted.undecided] == [denied, whole]
    assert "denies User:* to read topic orders.secret" in str(denied)


def test_grant_implies_no_denied_permission() -> None:
    assert not convert_acls([rule(READ), rule(DESCRIBE, permission=DENY)]).grants
    managing = [rule(each) for each in (CREATE, DELETE, ALTER)]
    assert not convert_acls([*managing, rule(ALTER_CONFIGS, permission=DENY)]).grants


def test_two_principals_do_not_become_one_user() -> None:
    rules = [rule(READ, "test", user="CN=app,OU=test"), rule(READ, user="CN=app,OU=production")]
    converted = convert_acls(rules)
    assert not converted.grants
    assert [each for each, _ in converted.undecided] == rules


def test_invalid_user_names() -> None:
    assert [user_of(each) for each in ("User:*", "User:a b", "Group:x", "User:O=x, CN=me")] == [
        "", "", "", "me"
    ]  # fmt: skip
