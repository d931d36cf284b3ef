"""Grants as access rules of Kafka, and the way back. Pure.

A grant is written as an equivalent set of rules: ``manage`` means create, delete and alter. So a
rule makes a grant only together with all others that this stands for. No user gets more than the
rules allow. Rules that deny, or that are for one host, have no counterpart.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.grants import ADMIN, ROLE, Grant, is_holder, may_also
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from streambus_broker.controller.grants import Grants
    from streambus_broker.security.principal import Principal

_ANY = 1
_MATCH, _LITERAL, _PREFIXED = 2, 3, 4
_ALLOW = 3
_TOPIC, _GROUP, _CLUSTER, _TRANSACTION = 2, 3, 4, 5
_ALL, _READ, _WRITE, _CREATE, _DELETE, _ALTER, _DESCRIBE = range(2, 9)
_CLUSTER_ACTION, _DESCRIBE_CONFIGS, _ALTER_CONFIGS, _IDEMPOTENT_WRITE = range(9, 13)
_KINDS = {"topic": _TOPIC, "group": _GROUP, "transaction": _TRANSACTION, "user": 7}
_TYPES = {number: kind for kind, number in _KINDS.items() if kind != "user"}
_OPERATIONS = {"read": {_READ}, "write": {_WRITE}, "manage": {_CREATE, _DELETE, _ALTER}}
_RIGHTS = {
    _TOPIC: ("read", "write", "manage"),
    _GROUP: ("read", "manage"),
    _TRANSACTION: ("write",),
}
_IMPLIED = {_DESCRIBE, _DESCRIBE_CONFIGS}
_FREE = {_CLUSTER_ACTION, _IDEMPOTENT_WRITE}
"""Cluster operations that need no grant: brokers have certificates, and every producer may be
idempotent."""
_WHOLE_CLUSTER = {"monitor": _DESCRIBE, "operate": _ALTER, ADMIN: _ALL}
_CLUSTER_NAME = "kafka-cluster"
_USER = "User:"
_AUTHORIZED = {
    "topic": {
        **_OPERATIONS,
        "manage": {*_OPERATIONS["manage"], _ALTER_CONFIGS},
        "describe": _IMPLIED,
    },
    "group": {"read": {_READ}, "manage": {_DELETE}, "describe": {_DESCRIBE}},
    "cluster": {
        "operate": {_ALTER, _ALTER_CONFIGS},
        "manage": {_CREATE, *_FREE},
        "describe": _IMPLIED,
    },
}
"""Kind of resource → StreamBus's operation → Kafka's operations."""


class Acl(NamedTuple):
    """One access rule, with Kafka's numbers."""

    resource_type: int
    resource_name: str
    pattern_type: int
    principal: str
    host: str
    operation: int
    permission_type: int


class Wanted(NamedTuple):
    """The grants that a set of new rules translates to.

    Attributes:
        grants: The grants, by user.
        refused: For each rule that gives no grant, the reason, by the rule's index.
    """

    grants: dict[str, list[Grant]]
    refused: dict[int, str]


def acls_of(holder: str, grant: Grant) -> Iterator[Acl]:
    """Write a user's grant as rules; roles and rights without a counterpart have none."""
    principal = _USER + holder
    operation = _WHOLE_CLUSTER.get(grant.right)
    if operation is not None:
        yield Acl(_CLUSTER, _CLUSTER_NAME, _LITERAL, principal, "*", operation, _ALLOW)
    elif grant.kind in _KINDS and not holder.startswith(ROLE):
        name, pattern = grant.pattern, _LITERAL
        if name.endswith("*") and name != "*":
            name, pattern = name[:-1], _PREFIXED
        for each in sorted(_OPERATIONS[grant.right]):
            yield Acl(_KINDS[grant.kind], name, pattern, principal, "*", each, _ALLOW)


def authorized_operations(grants: Grants, caller: Principal | None, kind: str, name: str) -> int:
    """A bit for each of Kafka's operations that the caller may perform on a resource (KIP-430)."""
    return sum(
        1 << number
        for operation, numbers in _AUTHORIZED[kind].items()
        if may_also(grants, caller, operation, kind, name)
        for number in numbers
    )


def listed(grants: Mapping[str, Iterable[Grant]]) -> Iterator[tuple[Acl, str, Grant]]:
    """Every rule, with the user and the grant behind it."""
    for holder, each in sorted(grants.items()):
        for grant in each:
            for acl in acls_of(holder, grant):
                yield acl, holder, grant


def fits(asked: Acl, acl: Acl) -> bool:
    """Whether a rule matches a filter; an empty text matches anything."""
    for wanted, value in (
        (asked.resource_type, acl.resource_type),
        (asked.operation, acl.operation),
        (asked.permission_type, acl.permission_type),
    ):
        if wanted not in (_ANY, value):
            return False
    if (asked.principal or acl.principal) != acl.principal or (asked.host or "*") != "*":
        return False
    name, pattern = asked.resource_name, asked.pattern_type
    if pattern == _MATCH and name:  # whatever applies to a resource of this name
        if acl.pattern_type == _PREFIXED:
            return name.startswith(acl.resource_name)
        return acl.resource_name in ("*", name)
    return pattern in (_ANY, _MATCH, acl.pattern_type) and name in ("", acl.resource_name)


def wanted(acls: Iterable[Acl]) -> Wanted:
    """Turn rules into grants."""
    refused: dict[int, str] = {}
    alike: dict[tuple[str, int, str], dict[int, int]] = {}
    for place, acl in enumerate(acls):
        user = acl.principal.removeprefix(_USER)
        if acl.permission_type != _ALLOW:
            refused[place] = "grants do not deny: take the grant back that allows it"
        elif acl.host != "*":
            refused[place] = "grants do not look at hosts"
        elif not acl.principal.startswith(_USER) or not is_holder(user) or user.startswith(ROLE):
            refused[place] = (
                f"{acl.principal:.100} is no user; grant it to a role, and that to users"
            )
        elif acl.resource_type == _CLUSTER:
            if acl.operation not in _FREE:
                refused[place] = "see `streambus grant` for monitor, operate and admin"
        elif acl.resource_type not in _TYPES or acl.pattern_type not in (_LITERAL, _PREFIXED):
            refused[place] = "rules are for topics, groups and transactions, literal or prefixed"
        elif "*" in acl.resource_name and (acl.resource_name, acl.pattern_type) != ("*", _LITERAL):
            refused[place] = "Kafka takes a * within a name literally: use a prefixed rule"
        else:
            name = acl.resource_name + "*" * (acl.pattern_type == _PREFIXED)
            alike.setdefault((user, acl.resource_type, name), {})[place] = acl.operation
    grants: dict[str, list[Grant]] = {}
    for (user, kind, name), operations in alike.items():
        asked = set(operations.values())
        rights = [right for right in _RIGHTS[kind] if _ALL in asked or _OPERATIONS[right] <= asked]
        covered = {_ALL, *(each for right in rights for each in _OPERATIONS[right])}
        if rights:
            covered |= _IMPLIED
        if "manage" in rights:
            covered.add(_ALTER_CONFIGS)
        for place, operation in operations.items():
            if operation not in covered:
                refused[place] = (
                    "no grant allows only this: create, delete and alter are one, and to describe"
                    " comes with each of them"
                )
        grants.setdefault(user, []).extend(Grant(right, _TYPES[kind], name) for right in rights)
    return Wanted({user: each for user, each in grants.items() if each}, refused)
