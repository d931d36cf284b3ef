"""Steps on ACLs and SCRAM credentials."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tests.kafka.differential.systems import ADMIN, USER

if TYPE_CHECKING:
    from tests.kafka.differential.session import Session

ANY, ALL, READ, WRITE, CREATE, DELETE, ALTER, DESCRIBE = range(1, 9)
DESCRIBE_CONFIGS, ALTER_CONFIGS, IDEMPOTENT_WRITE = 10, 11, 12
TOPIC, GROUP, CLUSTER, TRANSACTIONAL_ID = 2, 3, 4, 5
MATCH, LITERAL, PREFIXED = 2, 3, 4
DENY, ALLOW = 2, 3
_CONFIGS = (DESCRIBE_CONFIGS, ALTER_CONFIGS)
_OPERATIONS = {
    TOPIC: (ALL, READ, WRITE, CREATE, DELETE, ALTER, DESCRIBE, *_CONFIGS),
    GROUP: (ALL, READ, READ, DELETE, DESCRIBE, *_CONFIGS),
    CLUSTER: (CREATE, ALTER, DESCRIBE, IDEMPOTENT_WRITE, *_CONFIGS),
    TRANSACTIONAL_ID: (ALL, WRITE, DESCRIBE),
}
_SUFFIXES = {TOPIC: "abc", GROUP: "gh", TRANSACTIONAL_ID: "xy"}
_PRINCIPALS = (f"User:{USER}", "User:*", "User:CN=app,O=shop", "User:a@example.com")
_FILTER_FIELDS = (
    "resource_type_filter", "resource_name_filter", "pattern_type_filter", "principal_filter",
    "host_filter", "operation", "permission_type",
)  # fmt: skip


def _acl(s: Session) -> tuple[Any, ...]:
    kind = s.pick(TOPIC, *_OPERATIONS)
    pattern = ("kafka-cluster", LITERAL)
    if kind != CLUSTER:
        literal = (s.pick(*s.names(*_SUFFIXES[kind])), LITERAL)
        pattern = s.pick(literal, literal, ("*", LITERAL), (s.prefix, PREFIXED))
    principal, operation = s.rarely(*_PRINCIPALS), s.pick(*_OPERATIONS[kind])
    return (kind, *pattern, principal, "*", operation, s.rarely(ALLOW, DENY))


def _filter(s: Session) -> tuple[Any, ...]:
    wildcards = (ANY, None, s.pick(ANY, MATCH), None, None, ANY, ANY)
    return tuple(s.pick(one, every, every) for one, every in zip(_acl(s), wildcards, strict=True))


def clear_acls(s: Session) -> None:
    s.inspect("DeleteAcls", 3, filters=[(ANY, None, ANY, None, None, ANY, ANY)])


def replace_permissions(s: Session) -> None:
    clear_acls(s)
    with s.acting_as(ADMIN):
        s.change("CreateAcls", creations=[_acl(s) for _ in range(s.pick(4, 10, 16))])


def create_acls(s: Session) -> None:
    s.change("CreateAcls", creations=[_acl(s) for _ in range(3)])


def create_invalid_acl(s: Session) -> None:
    kind, name, principal = s.pick(
        (TOPIC, "", "User:x"), (CLUSTER, "other", "User:x"), (TOPIC, "t", "no-type")
    )
    s.change("CreateAcls", creations=[(kind, name, LITERAL, principal, "*", DESCRIBE, ALLOW)])


def describe_acls(s: Session) -> None:
    s.call("DescribeAcls", **dict(zip(_FILTER_FIELDS, _filter(s), strict=True)))


def delete_acls(s: Session) -> None:
    s.change("DeleteAcls", filters=[_filter(s) for _ in range(s.pick(1, 2))])


def _users(s: Session) -> list[str]:
    return s.names("u", "u@example.com", "svc/app")


def alter_credentials(s: Session) -> None:
    deletions, upsertions = [], []
    for user in s.some(_users(s)):
        name, mechanism = s.rarely(user, user, ""), s.rarely(s.pick(1, 2), 0)
        if s.chance(0.3):
            deletions.append((name, mechanism))
        else:
            iterations = s.rarely(s.pick(4096, 8192), 100, 20_000)
            upsertions.append((name, mechanism, iterations, b"s" * 16, b"p" * 32 * mechanism))
    upsertions *= s.rarely(1, 2)
    s.change("AlterUserScramCredentials", deletions=deletions, upsertions=upsertions)


def describe_credentials(s: Session) -> None:
    users = [(name,) for name in s.some(_users(s))]
    s.list_own("DescribeUserScramCredentials", 0, "results", users=s.rarely(users, None, users * 2))
