"""The members of a cluster: its configuration, simple or joint, and the changes to it.

A configuration is active at a node as soon as it is in the node's log, committed or not. When
its entry is truncated, the previous one is active again (paper, section 6). While ``outgoing``
is not empty, the configuration is *joint*: each decision needs a majority of ``voters`` and a
majority of ``outgoing``.

The configuration also has the identity of each member's storage, once that is known. A member whose
disk was replaced has forgotten its votes and acknowledgements. It does not count towards quorums
until it is demoted and promoted again.
"""

from __future__ import annotations

import itertools
from enum import IntEnum
from typing import TYPE_CHECKING, NamedTuple

import msgpack

from streambus_raft._arguments import validate_node_id
from streambus_raft._types import NUMBER_MAX, NodeId
from streambus_raft.errors import (
    InvalidArgumentError,
    InvalidTypeError,
    MembershipError,
    MessageMalformedError,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

UNPACK_ERRORS = (ValueError, TypeError, OverflowError, RecursionError, msgpack.UnpackException)
"""The errors that msgpack raises for invalid bytes."""

MEMBERS_MAX = 1000
"""Maximum members of a configuration; bounds the memory used by a malformed message."""


class ChangeKind(IntEnum):
    """The kind of change to a member."""

    VOTER = 0
    """Add a voter, or promote a learner."""
    LEARNER = 1
    """Add a learner, or demote a voter. A learner receives the log, but is not part of quorums."""
    REMOVE = 2
    """Remove the member."""


class Change(NamedTuple):
    """The change of one member."""

    kind: ChangeKind
    node: NodeId


class Membership(NamedTuple):
    """A configuration. Every tuple is sorted, without duplicates."""

    voters: tuple[NodeId, ...] = ()
    outgoing: tuple[NodeId, ...] = ()
    """The voters before the change, while the configuration is joint; else empty."""
    learners: tuple[NodeId, ...] = ()
    learners_next: tuple[NodeId, ...] = ()
    """Outgoing voters that become learners when the joint configuration is left."""
    storages: tuple[tuple[NodeId, int], ...] = ()
    """(node id, storage id) for each member whose storage id is known."""

    @property
    def is_joint(self) -> bool:
        """Whether decisions need majorities of both the old and the new voters."""
        return bool(self.outgoing)

    def is_voter(self, node: NodeId) -> bool:
        """Whether ``node`` counts in a majority."""
        return node in self.voters or node in self.outgoing

    def members(self) -> tuple[NodeId, ...]:
        """All nodes that receive the log, in ascending order."""
        return tuple(sorted({*self.voters, *self.outgoing, *self.learners, *self.learners_next}))

    def storage_of(self, node: NodeId) -> int | None:
        """The identity of a node's storage; None while it is unknown."""
        for member, storage_id in self.storages:
            if member == node:
                return storage_id
        return None

    def with_storages(self, found: Mapping[NodeId, int]) -> Membership:
        """Return a copy with the storage ids in ``found`` added, ignoring non-members."""
        known = {**dict(self.storages), **found}
        members = self.members()
        return self._replace(
            storages=tuple((node, known[node]) for node in members if node in known)
        )

    def encode(self) -> bytes:
        """Encode the data of an entry of kind ``EntryKind.MEMBERSHIP``."""
        return msgpack.packb(self)  # type: ignore[no-any-return]  # msgpack is typed as Any


def validate_changes(changes: Iterable[object]) -> list[Change]:
    """Validate each of a caller's changes; their combination is not checked.

    Raises:
        InvalidTypeError: a change is not a pair of kind and node id.
        MembershipError: a kind or a node id does not exist.
    """
    validated = []
    for change in changes:
        if not isinstance(change, tuple) or len(change) != 2:
            raise InvalidTypeError(f"a change must be Change(kind, node), not {change!r:.60}")
        try:
            validated.append(Change(ChangeKind(change[0]), validate_node_id(change[1])))
        except ValueError as exc:
            raise MembershipError(f"{change!r:.60} is not a valid change: {exc}") from exc
    return validated


def new_membership(voters: Iterable[int], learners: Iterable[int] = ()) -> Membership:
    """Make the first configuration of a new cluster.

    Raises:
        InvalidTypeError: an id is not an integer.
        MembershipError: there is no voter, a node is listed twice or as both voter and learner, or
            an id is out of range.
    """
    try:
        voter_ids, learner_ids = (
            list(map(validate_node_id, voters)),
            list(map(validate_node_id, learners)),
        )
    except InvalidArgumentError as exc:
        raise MembershipError(str(exc)) from exc
    members = voter_ids + learner_ids
    if not voter_ids:
        raise MembershipError("a cluster needs at least one voter")
    if len(set(members)) != len(members):
        raise MembershipError(f"a node is listed twice: {sorted(members)}")
    if len(members) > MEMBERS_MAX:
        raise MembershipError(f"{len(members)} members; the limit is {MEMBERS_MAX}")
    return Membership(voters=tuple(sorted(voter_ids)), learners=tuple(sorted(learner_ids)))


def decode_membership(data: bytes) -> Membership:
    """Decode the output of ``Membership.encode``.

    Raises:
        MessageMalformedError: the data is not an encoded membership.
    """
    try:
        fields = msgpack.unpackb(data, use_list=False, max_array_len=MEMBERS_MAX)
    except UNPACK_ERRORS as exc:
        raise MessageMalformedError("a membership is not valid msgpack") from exc
    return membership_from_fields(fields)


def membership_from_fields(fields: object) -> Membership:
    """Validate a decoded array of fields, and build a ``Membership`` from it.

    Raises:
        MessageMalformedError: shape, type, order or range is wrong.
    """
    if not isinstance(fields, tuple) or len(fields) != 5:
        raise MessageMalformedError("a membership must have five fields")
    *groups, storages = fields
    for group in groups:
        if not isinstance(group, tuple) or len(group) > MEMBERS_MAX:
            raise MessageMalformedError("a membership's groups must be arrays of node ids")
        if not all(type(node) is int and 0 < node <= NUMBER_MAX for node in group):
            raise MessageMalformedError("a membership names a node id out of range")
        if any(a >= b for a, b in itertools.pairwise(group)):
            raise MessageMalformedError("a membership's groups must be in ascending order")
    if not isinstance(storages, tuple) or len(storages) > MEMBERS_MAX:
        raise MessageMalformedError("a membership's storages must be an array of pairs")
    for pair in storages:
        if not isinstance(pair, tuple) or len(pair) != 2:
            raise MessageMalformedError("a membership's storages must be an array of pairs")
        if not all(type(number) is int and 0 < number <= NUMBER_MAX for number in pair):
            raise MessageMalformedError("a membership names a storage id out of range")
    membership = Membership(*fields)
    voters = {*membership.voters, *membership.outgoing}
    if voters & {*membership.learners} or {*membership.learners_next} - {*membership.outgoing}:
        raise MessageMalformedError("a membership lists a node as voter and learner")
    return membership


def change_membership(current: Membership, changes: Iterable[Change]) -> Membership:
    """Return the configuration after ``changes``; it is joint if more than one voter changes.

    Args:
        current: the active configuration, which must not be joint.
        changes: from :func:`validate_changes`, at most one for each node; all take effect together.

    Raises:
        MembershipError: ``current`` is joint, nothing would change, a node is unknown or listed
        twice, or no voter would be left.
    """
    if current.is_joint:
        raise MembershipError("the configuration is joint already")
    voters, learners = set(current.voters), set(current.learners)
    touched: set[NodeId] = set()
    for kind, node in changes:
        if node in touched:
            raise MembershipError(f"node {node} is changed twice")
        touched.add(node)
        if kind == ChangeKind.REMOVE and node not in voters and node not in learners:
            raise MembershipError(f"node {node} is not a member")
        voters.discard(node)
        learners.discard(node)
        if kind == ChangeKind.VOTER:
            voters.add(node)
        elif kind == ChangeKind.LEARNER:
            learners.add(node)
    if not voters:
        raise MembershipError("no voter would be left")
    if len(voters) + len(learners) > MEMBERS_MAX:
        raise MembershipError(f"more than {MEMBERS_MAX} members")
    if voters == set(current.voters) and learners == set(current.learners):
        raise MembershipError("nothing would change")
    before = set(current.voters)
    joint = len(voters ^ before) > 1
    demoted = learners & before if joint else set()
    after = Membership(
        voters=tuple(sorted(voters)),
        outgoing=current.voters if joint else (),
        learners=tuple(sorted(learners - demoted)),
        learners_next=tuple(sorted(demoted)),
        storages=current.storages,
    )
    return after.with_storages({})


def leave_joint(current: Membership) -> Membership:
    """Return the configuration that follows joint consensus, without the outgoing voters.

    Raises:
        MembershipError: ``current`` is not joint.
    """
    if not current.is_joint:
        raise MembershipError("the configuration is not joint")
    after = Membership(
        voters=current.voters,
        learners=tuple(sorted({*current.learners, *current.learners_next})),
        # Forget the storage id of a demoted voter: the node may now use a new disk.
        storages=tuple(pair for pair in current.storages if pair[0] not in current.learners_next),
    )
    return after.with_storages({})
