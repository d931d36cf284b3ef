"""Kafka's ACLs, stored as written. Pure.

`acl_checks` evaluates them together with the grants. As in Kafka, an ACL is kept when its topic or
group is deleted, or when its user's password is removed.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from streambus_protocol import COORDINATION_TOPIC, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


# The numbers of Kafka's protocol.
TOPIC, GROUP, CLUSTER, TRANSACTION, DELEGATION_TOKEN, USER = range(2, 8)
LITERAL, PREFIXED = 3, 4
DENY, ALLOW = 2, 3
ALL, READ, WRITE, CREATE, DELETE, ALTER, DESCRIBE = range(2, 9)
CLUSTER_ACTION, DESCRIBE_CONFIGS, ALTER_CONFIGS, IDEMPOTENT_WRITE = range(9, 13)
OPERATION_NAMES = dict(enumerate((
    "All", "Read", "Write", "Create", "Delete", "Alter", "Describe", "ClusterAction",
    "DescribeConfigs", "AlterConfigs", "IdempotentWrite", "CreateTokens", "DescribeTokens",
    "TwoPhaseCommit",
), ALL))  # fmt: skip
RESOURCE_NAMES = dict(enumerate((
    "Topic", "Group", "Cluster", "TransactionalId", "DelegationToken", "User",
), TOPIC))  # fmt: skip
CLUSTER_NAME = "kafka-cluster"
OFFSETS_TOPIC = "__consumer_offsets"
USER_PREFIX = "User:"
WILDCARD = "*"


class Acl(NamedTuple):
    """One ACL, with its enumerated fields stored as the numeric codes of Kafka's protocol."""

    resource_type: int
    resource_name: str
    pattern_type: int
    principal: str
    host: str
    operation: int
    permission_type: int

    def __str__(self) -> str:
        """Format the ACL for display."""
        permission = "allow" if self.permission_type == ALLOW else "deny"
        pattern = "prefix " if self.pattern_type == PREFIXED else ""
        return (
            f"{permission} {self.principal} {OPERATION_NAMES[self.operation]} on"
            f" {RESOURCE_NAMES[self.resource_type]} {pattern}{self.resource_name}"
        )


def names_of(resource_type: int, name: str) -> tuple[str, ...]:
    """The names by which an ACL can refer to a resource; the coordination topic has two."""
    if resource_type == TOPIC and name == COORDINATION_TOPIC:
        return name, OFFSETS_TOPIC
    return (name,)


class Acls:
    """An immutable set of ACLs, indexed by principal and resource."""

    __slots__ = ("_all", "_by_pattern", "_prefix_lengths")

    def __init__(self, acls: Iterable[Acl] = ()) -> None:
        self._all = tuple(sorted(set(acls)))
        self._by_pattern: dict[tuple[str, int, int, str], list[Acl]] = defaultdict(list)
        self._prefix_lengths: dict[tuple[str, int], set[int]] = defaultdict(set)
        for acl in self._all:
            key = (acl.principal, acl.resource_type)
            self._by_pattern[*key, acl.pattern_type, acl.resource_name].append(acl)
            if acl.pattern_type == PREFIXED:
                self._prefix_lengths[key].add(len(acl.resource_name))

    def __iter__(self) -> Iterator[Acl]:
        """Iterate in sorted order."""
        return iter(self._all)

    def __len__(self) -> int:
        """The number of ACLs."""
        return len(self._all)

    def __eq__(self, other: object) -> bool:
        """Compare the ACLs."""
        return isinstance(other, Acls) and self._all == other._all

    def __hash__(self) -> int:
        """Hash the ACLs."""
        return hash(self._all)

    def of_user(self, user: str) -> list[Acl]:
        """The ACLs for a user, including those for ``User:*``. Cost: linear in all ACLs."""
        principals = (USER_PREFIX + user, USER_PREFIX + WILDCARD)
        return [acl for acl in self._all if acl.principal in principals]

    def matching(self, user: str, resource_type: int, name: str) -> Iterator[Acl]:
        """Return the ACLs that apply to a user and a resource.

        Cost: one lookup for each prefix length.
        """
        for principal in (USER_PREFIX + user, USER_PREFIX + WILDCARD):
            key = (principal, resource_type)
            yield from self._by_pattern.get((*key, LITERAL, WILDCARD), ())
            for each in names_of(resource_type, name):
                yield from self._by_pattern.get((*key, LITERAL, each), ())
                for length in self._prefix_lengths.get(key, ()):
                    yield from self._by_pattern.get((*key, PREFIXED, each[:length]), ())

    def without_allowed(self, user: str) -> Acls:
        """Drop the user's ALLOW ACLs, and keep the DENY ACLs."""
        dropped = (USER_PREFIX + user, ALLOW)
        return Acls(acl for acl in self._all if (acl.principal, acl.permission_type) != dropped)
