"""A copy of a node's state, for diagnostics and metrics."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from streambus_raft._compat import dataclass_compatible
from streambus_raft._core.read_index import pending_reads

if TYPE_CHECKING:
    from streambus_raft._core.progress import ProgressState
    from streambus_raft._core.state import Node
    from streambus_raft._model.membership import Membership
    from streambus_raft._types import Index, NodeId, Role, Term


@dataclass_compatible
class MemberStatus(NamedTuple):
    """One member as its leader sees it."""

    match: Index
    """The last index that is durable at the member."""
    next: Index
    state: ProgressState
    active: bool
    """Whether the member has responded since the last quorum check."""
    foreign: bool
    """The member's storage id differs from the configuration's, so quorums exclude the member.

    Demote the member to learner, and promote it once it has caught up.
    """
    refusal: str | None
    """The quarantine reason that the member reported."""
    snapshot_offset: int
    """The bytes of the current snapshot transfer that the member has acknowledged."""
    inflight_bytes: int


@dataclass_compatible
class Status(NamedTuple):
    """A point-in-time copy of a node's state."""

    node_id: NodeId
    storage_id: int
    role: Role
    term: Term
    vote: NodeId
    leader: NodeId
    """``NO_NODE`` while no leader is known."""
    first: Index
    last: Index
    stable: Index
    """The last index that is durable at this node."""
    commit: Index
    applied: Index
    membership: Membership
    """The active configuration, committed or not."""
    membership_index: Index
    membership_pending: bool
    """Whether a membership change is in progress: the configuration is uncommitted or joint."""
    quarantine: str | None
    """The reason why this node is quarantined."""
    uncommitted_bytes: int
    pending_reads: int
    transfer_target: NodeId
    ignored: int
    """The number of ignored messages: stale, or from an unknown node."""
    members: dict[NodeId, MemberStatus]
    """On the leader, the status of every other member; empty on a follower."""


def status_of(node: Node) -> Status:
    """Copy a node's state."""
    history = node.conf_history
    return Status(
        node_id=node.id,
        storage_id=node.storage_id,
        role=node.role,
        term=node.term,
        vote=node.vote,
        leader=node.leader,
        first=node.log.first(),
        last=node.log.last,
        stable=node.log.stable,
        commit=node.commit,
        applied=node.applied,
        membership=history.current,
        membership_index=history.index,
        membership_pending=history.index > node.commit or history.current.is_joint,
        quarantine=node.quarantine,
        uncommitted_bytes=node.proposed.bytes,
        pending_reads=pending_reads(node),
        transfer_target=node.transfer.target,
        ignored=node.ignored,
        members={
            member: MemberStatus(
                match=each.match,
                next=each.next,
                state=each.state,
                active=each.active,
                foreign=each.foreign,
                refusal=each.quarantine_reason,
                snapshot_offset=each.snapshot_offset,
                inflight_bytes=each.window.sent.bytes,
            )
            for member, each in node.progress.items()
        },
    )
