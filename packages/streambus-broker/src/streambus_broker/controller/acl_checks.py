"""Authorization for the native and Kafka listeners, the console and the schema registry. Pure.

Rules:

- Brokers and the user ``admin`` may do everything, like Kafka's super users.
- Create or Delete on the cluster allows creating or deleting every topic, whatever its own ACLs.
  An ACL from before cluster level 5 keeps its meaning: it extends only Create to topics, and a
  topic's DENY ACL wins.
- Otherwise an ACL that denies an operation wins over every grant and every other ACL.
- Otherwise a grant or an ACL must allow the operation.
- An ACL that allows Read, Write, Delete or Alter also allows Describe, and AlterConfigs also allows
  DescribeConfigs. A DENY ACL does not extend to other operations in this way.
- No ACL allows access to grants, link sources, the backup repository or the audit log, but a DENY
  ACL on the cluster applies to them.

Source: Kafka's StandardAuthorizer (KIP-801, ACLs in the metadata log).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller import acls as a
from streambus_broker.controller import grants
from streambus_broker.controller.grants import ADMIN, ANY_TOPIC, is_admin
from streambus_broker.errors import RefusedError
from streambus_broker.security.principal import BROKER
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from streambus_broker.controller.state import ClusterState
    from streambus_broker.security.principal import Principal

OPERATIONS = {
    "read": a.READ,
    "write": a.WRITE,
    "create": a.CREATE,
    "delete": a.DELETE,
    "delete_records": a.DELETE,
    "alter": a.ALTER,
    "describe": a.DESCRIBE,
    "cluster_action": a.CLUSTER_ACTION,
    "describe_configs": a.DESCRIBE_CONFIGS,
    "alter_configs": a.ALTER_CONFIGS,
    "idempotent_write": a.IDEMPOTENT_WRITE,
}
"""The operations that map to exactly one Kafka operation."""
_COMBINED = {
    ("manage", "topic"): (a.CREATE, a.DELETE, a.ALTER, a.ALTER_CONFIGS),
    ("manage", "group"): (a.READ, a.DELETE),
    ("manage", "user"): (a.ALTER,),
    ("manage", "acls"): (a.ALTER,),
    ("inspect", "topic"): (a.DESCRIBE,),
    ("reset", "topic"): (a.READ,),
    ("reset", "group"): (a.READ,),
    ("operate", "cluster"): (a.ALTER,),
}
"""Maps (operation, resource kind) to the Kafka ACL operations that must all be allowed."""
_RESOURCE_TYPES = {
    "topic": a.TOPIC,
    "group": a.GROUP,
    "transaction": a.TRANSACTION,
    "cluster": a.CLUSTER,
    "user": a.CLUSTER,
    "acls": a.CLUSTER,
}
"""Kafka's ACL resource type for each kind of resource that ACLs can apply to."""
_GRANT_ONLY_KINDS = ("grants", "link sources", "the backup's place", "the tier's store", "audit")
_IMPLIED_BY = {
    a.DESCRIBE: (a.READ, a.WRITE, a.DELETE, a.ALTER),
    a.DESCRIBE_CONFIGS: (a.ALTER_CONFIGS,),
}


def grant_operation_for(operation: str, kind: str) -> str:
    """Map an ACL operation to the grant operation that includes it; grants are coarser."""
    if operation in ("describe_configs", "inspect"):
        return "describe"
    if operation == "reset":
        return "manage" if kind == "group" else "describe"
    if kind == "cluster" and operation in ("alter", "alter_configs"):
        return "operate"
    if operation in OPERATIONS and operation not in ("read", "write", "describe"):
        return "manage"
    return operation


def is_allowed(
    state: ClusterState, caller: Principal | None, operation: str, kind: str, name: str = ""
) -> bool:
    """Whether a caller may perform an operation on a resource.

    Args:
        state: The metadata, with grants and ACLs.
        caller: The authenticated caller. None if authentication is disabled, in which case
            everything is allowed.
        operation: One of `OPERATIONS`, ``inspect``, ``reset``, ``manage``, ``operate`` or
            ``audit``.
        kind: The kind of resource, as for `grants.grants_allow`, or ``acls``.
        name: The name of the resource.
    """
    if caller is None or caller.kind == BROKER or caller.name == ADMIN:
        return True
    is_granted = grants.grants_allow(
        state.grants, caller, grant_operation_for(operation, kind), kind, name
    )
    if not state.acls:
        return is_granted
    if _is_allowed_cluster_wide(state, caller, operation, kind):
        return True
    if denying_acl(state, caller, operation, kind, name) is not None:
        return False
    if kind == "user" and _would_escalate(state, name, caller):
        return False
    return is_granted or _acls_allow(state, caller, operation, kind, name)


def denying_acl(
    state: ClusterState, caller: Principal | None, operation: str, kind: str, name: str
) -> a.Acl | None:
    """Find an ACL that denies a caller the operation."""
    if caller is None or caller.kind == BROKER or caller.name == ADMIN:
        return None
    if kind in _GRANT_ONLY_KINDS:
        operation, kind = "describe" if operation in ("describe", "audit") else "alter", "cluster"
    needed = _required_operations(operation, kind)
    if operation == "inspect":
        needed += (a.DESCRIBE_CONFIGS,)
    for acl in _matching_acls(state, caller, kind, name) if needed else ():
        if acl.permission_type == a.DENY and acl.operation in (a.ALL, *needed):
            return acl
    return None


def check_not_denied(
    state: ClusterState, caller: Principal | None, operation: str, kind: str, name: str
) -> None:
    """Apply a resource's DENY ACLs, even if a permission on another resource allows the request.

    Raises:
        RefusedError: An ACL denies the operation.
    """
    if caller is not None and (acl := denying_acl(state, caller, operation, kind, name)):
        detail = f"{caller.name} is denied by the ACL `{acl!s:.400}`"
        raise RefusedError(ErrorCode.NOT_ALLOWED, detail)


def _required_operations(operation: str, kind: str) -> tuple[int, ...]:
    if kind in _RESOURCE_TYPES and operation in OPERATIONS:
        return (OPERATIONS[operation],)
    return _COMBINED.get((operation, kind), ())


def _matching_acls(state: ClusterState, caller: Principal, kind: str, name: str) -> list[a.Acl]:
    resource_type = _RESOURCE_TYPES[kind]
    name = a.CLUSTER_NAME if resource_type == a.CLUSTER else name
    matching = state.acls.matching(caller.name, resource_type, name)
    return [acl for acl in matching if acl.applies_from(caller.host)]


def _acls_allow(
    state: ClusterState, caller: Principal, operation: str, kind: str, name: str
) -> bool:
    """Whether the ACLs alone allow an operation."""
    if kind == ANY_TOPIC:  # KIP-679: any writer may be idempotent
        return _acls_allow(state, caller, "idempotent_write", "cluster", "") or any(
            (acl.resource_type, acl.permission_type) == (a.TOPIC, a.ALLOW)
            and acl.operation in (a.ALL, a.WRITE)
            and acl.applies_from(caller.host)
            for acl in state.acls.of_user(caller.name)
        )
    needed = _required_operations(operation, kind)
    if not needed or denying_acl(state, caller, operation, kind, name) is not None:
        return False
    if (operation, kind) == ("create", "topic") and _acls_allow(
        state, caller, operation, "cluster", ""
    ):
        return True
    matching = _matching_acls(state, caller, kind, name)
    allowed = {acl.operation for acl in matching if acl.permission_type == a.ALLOW}
    return all(allowed & {a.ALL, each, *_IMPLIED_BY.get(each, ())} for each in needed)


def _is_allowed_cluster_wide(
    state: ClusterState, caller: Principal, operation: str, kind: str
) -> bool:
    """Whether an ACL on the cluster allows creating or deleting every topic."""
    return (
        kind == "topic"
        and operation in ("create", "delete")
        and denying_acl(state, caller, operation, "cluster", "") is None
        and any(
            acl in state.acls.topic_wide and acl.operation in (a.ALL, OPERATIONS[operation])
            for acl in _matching_acls(state, caller, "cluster", "")
        )
    )


def _would_escalate(state: ClusterState, target: str, caller: Principal) -> bool:
    """Whether ``caller`` would gain privileges by setting the password of ``target``.

    This is the case if only ``target`` is an administrator, or only ``target`` may manage ACLs.
    """
    if is_admin(state.grants, caller.name):
        return False
    return is_admin(state.grants, target) or (
        _acls_allow(state, caller._replace(name=target, host=a.WILDCARD), "manage", "acls", "")
        and not _acls_allow(state, caller, "manage", "acls", "")
    )
