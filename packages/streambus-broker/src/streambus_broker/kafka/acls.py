"""Filtering and validation of Kafka ACLs, and their conversion to and from grants. Pure.

ACLs are stored as written (`controller.acls`). Grants, StreamBus's native permissions, are listed
and deleted as their equivalent ACLs. For example, ``manage`` means Create, Delete and Alter.

While the cluster lacks `Feature.ACLS`, the metadata cannot hold ACLs. A request is
then translated into grants, or refused as a whole if that is impossible.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller import acls as a
from streambus_broker.controller.acl_checks import OPERATIONS, is_allowed
from streambus_broker.controller.acls import Acl
from streambus_broker.controller.grants import ADMIN, ROLE, Grant, is_valid_grantee
from streambus_protocol import COORDINATION_TOPIC, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from streambus_broker.controller.state import ClusterState
    from streambus_broker.security.principal import Principal

_ANY, _MATCH = 1, 2
_KINDS = {"topic": a.TOPIC, "group": a.GROUP, "transaction": a.TRANSACTION, "user": a.USER}
_TYPES = {number: kind for kind, number in _KINDS.items() if kind != "user"}
_OPERATIONS = {"read": {a.READ}, "write": {a.WRITE}, "manage": {a.CREATE, a.DELETE, a.ALTER}}
_PERMISSIONS = {
    a.TOPIC: ("read", "write", "manage"),
    a.GROUP: ("read", "manage"),
    a.TRANSACTION: ("write",),
}
"""The permissions that the operation All is translated into."""
_IMPLIED = {a.DESCRIBE, a.DESCRIBE_CONFIGS}
_NO_GRANT_NEEDED = {a.CLUSTER_ACTION, a.IDEMPOTENT_WRITE}
"""Kafka cluster operations that need no StreamBus grant.

Brokers are authorized by their certificates, and every producer may use idempotence.
"""
_WHOLE_CLUSTER = {"monitor": a.DESCRIBE, "operate": a.ALTER, ADMIN: a.ALL}
_CONFIGS = ("describe_configs", "alter_configs")
_AUTHORIZED = {
    "topic": ("read", "write", "create", "delete_records", "alter", "describe", *_CONFIGS),
    "group": ("read", "delete", "describe", "describe_configs", "alter_configs"),
    "cluster": ("create", "alter", "describe", "cluster_action", "idempotent_write", *_CONFIGS),
}
"""The operations that responses report for each kind of resource."""


class Filter(NamedTuple):
    """A Kafka ACL filter; a field that is None or 1 (Kafka's ANY) matches every value."""

    resource_type: int = _ANY
    resource_name: str | None = None
    pattern_type: int = _ANY
    principal: str | None = None
    host: str | None = None
    operation: int = _ANY
    permission_type: int = _ANY

    def matches(self, acl: Acl) -> bool:
        """Whether the filter selects an ACL."""
        if not (
            self.resource_type in (_ANY, acl.resource_type)
            and self.operation in (_ANY, acl.operation)
            and self.permission_type in (_ANY, acl.permission_type)
            and self.principal in (None, acl.principal)
            and self.host in (None, acl.host)
        ):
            return False
        acl, name, pattern = with_native_name(acl), self.resource_name, self.pattern_type
        name = name and _native_name(acl.resource_type, name)
        if pattern == _MATCH and name is not None:  # all ACLs that apply to this resource
            if acl.pattern_type == a.PREFIXED:
                names = a.names_of(acl.resource_type, name)
                return any(each.startswith(acl.resource_name) for each in names)
            return acl.resource_name in (a.WILDCARD, name)
        return pattern in (_ANY, _MATCH, acl.pattern_type) and name in (None, acl.resource_name)


def with_native_name(acl: Acl) -> Acl:
    """Normalize an ACL for the offsets topic, which may be stored under either of its names."""
    name = _native_name(acl.resource_type, acl.resource_name)
    return acl if name == acl.resource_name else acl._replace(resource_name=name)


def _native_name(resource_type: int, name: str) -> str:
    return COORDINATION_TOPIC if (resource_type, name) == (a.TOPIC, a.OFFSETS_TOPIC) else name


class Deletion(NamedTuple):
    """The effect of a DeleteAcls request.

    Attributes:
        matches: For each filter, the ACLs that it selects.
        grants: The (user, grant) pairs to remove.
        remainder: The ACLs to add. One grant can equal several ACLs. If the filters match only some
            of those ACLs, the grant is removed and the unmatched ACLs are stored instead.
    """

    matches: list[set[Acl]]
    grants: list[tuple[str, Grant]]
    remainder: set[Acl]


class GrantTranslation(NamedTuple):
    """The StreamBus grants that result from translating a set of new Kafka ACLs.

    Attributes:
        grants: The grants, by user.
        refused: For each ACL that cannot be translated into a grant, the reason, by the ACL's
            index.
    """

    grants: dict[str, list[Grant]]
    refused: dict[int, str]


def grant_to_acls(holder: str, grant: Grant) -> Iterator[Acl]:
    """Express a user's grant as ACLs; yields nothing for roles or unmappable permissions."""
    if holder.startswith(ROLE):
        return
    principal = a.USER_PREFIX + holder
    operation = _WHOLE_CLUSTER.get(grant.right)
    if operation is not None:
        yield Acl(a.CLUSTER, a.CLUSTER_NAME, a.LITERAL, principal, "*", operation, a.ALLOW)
    elif grant.kind in _KINDS:
        name, pattern = grant.pattern, a.LITERAL
        if name.endswith("*") and name != "*":
            name, pattern = name[:-1], a.PREFIXED
        for each in sorted(_OPERATIONS[grant.right]):
            yield Acl(_KINDS[grant.kind], name, pattern, principal, "*", each, a.ALLOW)


def authorized_operations(
    state: ClusterState, caller: Principal | None, kind: str, name: str
) -> int:
    """Return the bit mask of Kafka operations that the caller may perform on a resource.

    Source: KIP-430.
    """
    if kind == "cluster" and not is_allowed(state, caller, "describe", kind):
        return 0
    return sum(
        1 << OPERATIONS[operation]
        for operation in _AUTHORIZED[kind]
        if is_allowed(state, caller, operation, kind, name)
    )


def list_acls(state: ClusterState) -> set[Acl]:
    """Return the stored ACLs, plus the StreamBus grants expressed as ACLs."""
    granted = (
        acl
        for holder, grants in state.grants.items()
        for grant in grants
        for acl in grant_to_acls(holder, grant)
    )
    return {*state.acls, *granted}


def plan_deletion(state: ClusterState, filters: Sequence[Filter]) -> Deletion:
    """Find the ACLs and grants that the filters of a DeleteAcls request match."""
    matches = [set(filter(each.matches, state.acls)) for each in filters]
    found = Deletion(matches, [], set())
    for holder, held in state.grants.items():
        for grant in held:
            parts = set(grant_to_acls(holder, grant))
            candidates = (*parts, *_source_acls(grant, held, parts))
            selected: set[Acl] = set()
            for each, matched in zip(filters, matches, strict=True):
                # The ACL from which a grant was translated is not listed, so a filter must name its
                # operation to select it.
                pool = parts if each.operation == _ANY else candidates
                chosen = set(filter(each.matches, pool))
                matched.update(chosen)
                selected |= chosen
            if selected:
                found.grants.append((holder, grant))
                if all(acl.operation != a.ALL for acl in selected):
                    found.remainder.update(parts - selected)
    return found


def _source_acls(grant: Grant, held: Sequence[Grant], parts: set[Acl]) -> Iterator[Acl]:
    """Yield the All and AlterConfigs ACLs from which `acls_to_grants` may have created this grant.

    These ACLs do not appear in listings.
    """
    acl = min(parts, default=None)
    if acl is None or acl.resource_type not in _PERMISSIONS:
        return
    if all(grant._replace(right=right) in held for right in _PERMISSIONS[acl.resource_type]):
        yield acl._replace(operation=a.ALL)
    if grant.right == "manage":
        yield acl._replace(operation=a.ALTER_CONFIGS)


def acls_to_grants(acls: Iterable[Acl]) -> GrantTranslation:
    """Translate ACLs into StreamBus grants, for a cluster that lacks `Feature.ACLS`."""
    refused: dict[int, str] = {}
    by_resource: dict[tuple[str, int, str], dict[int, int]] = {}
    for index, acl in enumerate(acls):
        user = acl.principal.removeprefix(a.USER_PREFIX)
        if acl.permission_type != a.ALLOW:
            refused[index] = "grants cannot deny access: revoke the grant that allows it"
        elif acl.host != "*":
            refused[index] = "grants cannot be restricted to hosts"
        elif (
            not acl.principal.startswith(a.USER_PREFIX)
            or not is_valid_grantee(user)
            or user.startswith(ROLE)
        ):
            refused[index] = (
                f"{acl.principal:.100} is not a user; grant access to a role, and the role to users"
            )
        elif acl.resource_type == a.CLUSTER:
            if acl.operation not in _NO_GRANT_NEEDED:
                refused[index] = "see `streambus grant` for monitor, operate and admin"
        elif acl.resource_type not in _TYPES or acl.pattern_type not in (a.LITERAL, a.PREFIXED):
            refused[index] = "grants need a literal or prefixed topic, group or transaction ACL"
        elif "*" in acl.resource_name and (acl.resource_name, acl.pattern_type) != ("*", a.LITERAL):
            refused[index] = "Kafka treats a * within a name literally: use a prefixed ACL"
        else:
            name = acl.resource_name + "*" * (acl.pattern_type == a.PREFIXED)
            by_resource.setdefault((user, acl.resource_type, name), {})[index] = acl.operation
    grants: dict[str, list[Grant]] = {}
    for (user, kind, name), operations in by_resource.items():
        requested = set(operations.values())
        permissions = [
            right
            for right in _PERMISSIONS[kind]
            if a.ALL in requested or _OPERATIONS[right] <= requested
        ]
        covered = {a.ALL, *(each for right in permissions for each in _OPERATIONS[right])}
        if permissions:
            covered |= _IMPLIED
        if "manage" in permissions:
            covered.add(a.ALTER_CONFIGS)
        for index, operation in operations.items():
            if operation not in covered:
                refused[index] = (
                    "no grant allows only this operation: `manage` combines create, delete and"
                    " alter, and every grant implies describe"
                )
        grants.setdefault(user, []).extend(
            Grant(right, _TYPES[kind], name) for right in permissions
        )
    return GrantTranslation({user: each for user, each in grants.items() if each}, refused)
