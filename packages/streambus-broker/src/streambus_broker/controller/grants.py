"""The grants of users and roles. Pure.

Rules:

- A grant can allow an operation, but never deny it. `acl_checks` combines grants with ACLs, which
  can also deny.
- A grant is a right and, for ``read``, ``write`` and ``manage``, a resource. A resource names one
  topic, group, transaction, user or schema subject. A final ``*`` matches all names with that
  prefix.
- A role is a named set of grants that can be granted to users. A role is deleted when its last
  grant is removed.
- The user ``admin`` needs no grant, so a change of grants cannot lock out all users.
- A user who may manage another user can impersonate that user. So only administrators may manage
  administrators.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from streambus_broker.config.features import Feature
from streambus_broker.errors import RefusedError
from streambus_broker.security.principal import BROKER, USER_NAME_RULE, is_valid_user_name
from streambus_protocol import ErrorCode, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from streambus_broker.security.principal import Principal

    Grants = Mapping[str, tuple["Grant", ...]]

ADMIN = "admin"
"""The name of the superuser, and of the permission that makes a user an administrator."""
ROLE = "role:"
"""The name prefix of roles."""
_IMPLIED_OPERATIONS = {
    "read": frozenset({"describe", "read"}),
    "write": frozenset({"describe", "write"}),
    "manage": frozenset({"describe", "manage"}),
    "monitor": frozenset({"describe"}),
    "operate": frozenset({"describe", "operate"}),
    "audit": frozenset({"audit"}),
}
_RESOURCE_KINDS = {
    "read": ("topic", "group", "transaction", "subject"),
    "write": ("topic", "transaction", "subject"),
    "manage": ("topic", "group", "transaction", "user", "subject"),
}
"""The kinds of resource to which each of these permissions can apply."""
_GLOBAL_PERMISSIONS = ("monitor", "operate", "audit", ADMIN)
_MONITORED_KINDS = ("cluster", "topic", "group", "transaction", "subject")
"""The kinds of resource that ``monitor`` and ``operate`` cover."""
ANY_TOPIC = "some topic"
"""A pseudo resource kind for checking that the caller has a permission on at least one topic."""
_INTERNAL_PREFIX = "__"
"""The prefix of internal topics; a grant covers them only if its pattern has this prefix."""
_GRANTEE_NAME = re.compile(rf"(?:{ROLE})?[A-Za-z0-9._-]{{1,100}}")
"""The names of roles, and those of users in a cluster without `Feature.FREE_USER_NAMES`."""
_PATTERN = re.compile(r"[^\s*]{1,249}\*?|\*")


class Grant(NamedTuple):
    """One grant of a user or a role.

    Attributes:
        right: ``read``, ``write``, ``manage``, ``monitor``, ``operate``, ``audit`` or ``admin``; or
            a role, ``role:NAME``, with all of that role's grants.
        kind: The resource type of a ``read``, ``write`` or ``manage`` grant: ``topic``, ``group``,
            ``transaction``, ``user`` or ``subject``. Empty for other rights.
        pattern: A resource name, or a prefix followed by ``*``. Empty if ``kind`` is empty.
    """

    right: str
    kind: str = ""
    pattern: str = ""

    def __str__(self) -> str:
        """Format the grant as `parse_grant` reads it."""
        if not self.kind:
            return self.right
        prefix = "" if self.kind == "topic" else f"{self.kind}:"
        return f"{self.right} {prefix}{self.pattern}"

    def allows(self, operation: str, kind: str, name: str) -> bool:
        """Whether the grant allows an operation on a name, or on all names of a pattern."""
        if self.right == ADMIN:
            return True
        if operation not in _IMPLIED_OPERATIONS.get(self.right, ()):
            return False
        if self.right == "audit":
            return kind == "audit"
        if self.right in _GLOBAL_PERMISSIONS:
            return kind in _MONITORED_KINDS
        if kind == ANY_TOPIC:
            return self.kind == "topic"
        if kind != self.kind:
            return False
        if name.startswith(_INTERNAL_PREFIX) and not self.pattern.startswith(_INTERNAL_PREFIX):
            return False
        if self.pattern.endswith("*"):
            return name.startswith(self.pattern[:-1])
        return name == self.pattern


def is_valid_grantee(name: str) -> bool:
    """Whether a user or a role may have this name at every cluster level."""
    return _GRANTEE_NAME.fullmatch(name) is not None


def check_grantee(name: str, level: int) -> None:
    """Check that a user or a role may have this name at a cluster level.

    Raises:
        RefusedError: The name is invalid.
    """
    if not is_valid_grantee(name):
        check_user_name(name, level)


def check_user_name(name: str, level: int) -> None:
    """Check that a user may have this name at a cluster level.

    Raises:
        RefusedError: The name is invalid.
    """
    problem = f"{name!r:.300} is not a valid user name"
    if not is_valid_user_name(name):
        raise RefusedError(ErrorCode.INVALID_REQUEST, f"{problem}: {USER_NAME_RULE}")
    if level < Feature.FREE_USER_NAMES.level and not is_valid_grantee(name):
        detail = f"{problem} before `streambus cluster upgrade --finalize`"
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)


def parse_grant(text: str) -> Grant:
    """Read ``RIGHT``, ``RIGHT [KIND:]PATTERN`` or ``role:NAME``.

    Raises:
        RefusedError: The text is not a valid grant.
    """
    right, _, on = text.partition(" ")
    if not on and (
        right in _GLOBAL_PERMISSIONS or (right.startswith(ROLE) and _GRANTEE_NAME.fullmatch(right))
    ):
        return Grant(right)
    kind, colon, pattern = on.partition(":")
    if not colon:
        kind, pattern = "topic", on
    if kind not in _RESOURCE_KINDS.get(right, ()) or not _PATTERN.fullmatch(pattern):
        detail = (
            f"{text!r:.300} is not a valid grant: use `read`, `write` or `manage` and a topic,"
            " group:NAME, transaction:NAME, subject:NAME, user:NAME or a prefix followed by *; or"
            " `monitor`, `operate`, `audit`, `admin` or role:NAME alone"
        )
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
    return Grant(right, kind, pattern)


def apply_grant_changes(
    before: Grants, holder: str, add: Iterable[tuple[str, ...]], remove: Iterable[tuple[str, ...]]
) -> dict[str, tuple[Grant, ...]]:
    """Add and remove grants of one user or role; return the updated table of all grants.

    The errors are those of `security.alter_grants`.
    """
    held = dict.fromkeys(before.get(holder, ()))
    for grant in map(Grant._make, remove):
        if grant not in held:
            lister = "role" if holder.startswith(ROLE) else "grant"
            detail = f"{holder} has no grant {str(grant)!r}; see `streambus {lister}`"
            raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
        del held[grant]
    for grant in map(Grant._make, add):
        _check_role(before, holder, grant)
        held[grant] = None
    grants = {name: each for name, each in before.items() if name != holder}
    if held:
        grants[holder] = tuple(held)
    elif holder.startswith(ROLE):  # a later role of this name would be granted to the old owners
        left = {
            name: tuple(grant for grant in each if grant.right != holder)
            for name, each in grants.items()
        }
        grants = {name: each for name, each in left.items() if each}
    return grants


def _check_role(grants: Grants, holder: str, grant: Grant) -> None:
    if not grant.right.startswith(ROLE):
        return
    if holder.startswith(ROLE):
        detail = "a role is granted to users, and not to another role"
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
    if grant.right not in grants:
        name = grant.right.removeprefix(ROLE)
        detail = f"there is no role {name}: `streambus role {name} RIGHT ...` creates it"
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)


def effective_grants(grants: Grants, user: str) -> Iterator[Grant]:
    """All grants of a user, including those inherited from roles."""
    for grant in grants.get(user, ()):
        if grant.right.startswith(ROLE):
            yield from grants.get(grant.right, ())
        else:
            yield grant


def is_admin(grants: Grants, user: str) -> bool:
    """Whether a user may do everything."""
    return user == ADMIN or any(grant.right == ADMIN for grant in effective_grants(grants, user))


def grants_allow(
    grants: Grants, caller: Principal, operation: str, kind: str, name: str = ""
) -> bool:
    """Whether grants allow the caller an operation; always true for brokers and administrators.

    Args:
        grants: The grants of every user and role.
        caller: The identity authenticated by a client certificate or a login.
        operation: The operation that the caller asks for.
        kind: The kind of resource: ``topic``, ``group``, ``transaction``, ``user``, ``subject``,
            ``cluster``, ``grants`` or ``audit``; or `ANY_TOPIC`.
        name: The name of the topic, group, transaction, user or subject.
    """
    if caller.kind == BROKER or caller.name == ADMIN:
        return True
    if not any(
        grant.allows(operation, kind, name) for grant in effective_grants(grants, caller.name)
    ):
        return False
    return kind != "user" or is_admin(grants, caller.name) or not is_admin(grants, name)
