"""Kafka's ACLs, stored as written. Pure.

`acl_checks` evaluates them together with the grants. As in Kafka, an ACL is kept when its topic or
group is deleted, or when its user's password is removed.
"""

from __future__ import annotations

from collections import defaultdict
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import TYPE_CHECKING

from streambus_broker.config.features import Feature
from streambus_broker.errors import RefusedError
from streambus_protocol import COORDINATION_TOPIC, ErrorCode, NamedTuple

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
_TEXT_CHARACTERS_MAX = 1_000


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
        host = "" if self.host == WILDCARD else f" from {self.host}"
        return (
            f"{permission} {self.principal}{host} {OPERATION_NAMES[self.operation]} on"
            f" {RESOURCE_NAMES[self.resource_type]} {pattern}{self.resource_name}"
        )

    def applies_from(self, host: str) -> bool:
        """Whether the ACL applies to a client at an IP address.

        An unknown (empty) address gets the least access that any address could have, and
        `WILDCARD` gets the most. As in Kafka, host names are not resolved, so they match no client.
        """
        if self.host == WILDCARD:
            return True
        if host == WILDCARD:
            return self.permission_type == ALLOW
        client, network = _network(host), _network(self.host)
        if client is None:
            return self.permission_type == DENY
        return network is not None and client.network_address in network


@lru_cache(maxsize=4096)
def _network(text: str) -> IPv4Network | IPv6Network | None:
    """Parse an address or a CIDR range; an IPv4-mapped address counts as IPv4."""
    try:
        # Ranges must stay valid or invalid as in earlier releases, which apply the same commands.
        plain = text.removeprefix("::ffff:") if "/" in text else text
        network = ip_network(plain.partition("%")[0], strict=False)
    except ValueError:
        return None
    if isinstance(network, IPv6Network) and (mapped := network.network_address.ipv4_mapped):
        return IPv4Network((mapped, network.prefixlen - 96))
    return network


def check_acls(acls: Iterable[Acl], level: int) -> None:
    """Check that all ACLs of a request can be stored at a cluster level.

    Raises:
        RefusedError: An ACL is invalid, or needs a higher level.
    """
    for number, acl in enumerate(acls, 1):
        problem = _validation_error(acl)
        if not problem and acl.host != WILDCARD and level < Feature.HOST_ACLS.level:
            problem = "ACLs for single hosts need `streambus cluster upgrade --finalize`"
        if problem:
            detail = f"no ACL was created, because of ACL {number} of the request: {problem}"
            raise RefusedError(ErrorCode.INVALID_REQUEST, detail)


def _validation_error(acl: Acl) -> str | None:
    """The reason why an ACL cannot be stored; None if it is valid."""
    texts = (acl.resource_name, acl.principal, acl.host)
    checks = (
        (acl.resource_type in RESOURCE_NAMES, "invalid resource type"),
        (acl.pattern_type in (LITERAL, PREFIXED), "the pattern must be literal or prefixed"),
        (acl.operation in OPERATION_NAMES, "invalid operation"),
        (acl.permission_type in (ALLOW, DENY), "the permission must be allow or deny"),
        (acl.resource_name, "the resource name is empty"),
        (
            acl.resource_type != CLUSTER or acl.resource_name == CLUSTER_NAME,
            f"the name of the cluster resource is {CLUSTER_NAME}",
        ),
        (":" in acl.principal, "a principal is written as User:NAME"),
        (acl.host, "the host is empty"),
        ("/" not in acl.host or _network(acl.host), "the host is not a valid CIDR range"),
        (
            max(map(len, texts)) <= _TEXT_CHARACTERS_MAX,
            f"a name is longer than {_TEXT_CHARACTERS_MAX} characters",
        ),
    )
    return next((problem for is_valid, problem in checks if not is_valid), None)


def names_of(resource_type: int, name: str) -> tuple[str, ...]:
    """The names by which an ACL can refer to a resource; the coordination topic has two."""
    if resource_type == TOPIC and name == COORDINATION_TOPIC:
        return name, OFFSETS_TOPIC
    return (name,)


class Acls:
    """An immutable set of ACLs, indexed by principal and resource.

    Attributes:
        topic_wide: The cluster ACLs among them that were created with `Feature.TOPIC_WIDE_ACLS`.
    """

    __slots__ = ("_all", "_by_pattern", "_prefix_lengths", "topic_wide")

    def __init__(self, acls: Iterable[Acl] = (), topic_wide: Iterable[Acl] = ()) -> None:
        self._all = tuple(sorted(set(acls)))
        self.topic_wide = frozenset(topic_wide).intersection(self._all)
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
        return (
            isinstance(other, Acls)
            and self._all == other._all
            and self.topic_wide == other.topic_wide
        )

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
        kept = (acl for acl in self._all if (acl.principal, acl.permission_type) != dropped)
        return Acls(kept, self.topic_wide)
