"""The state that a change of role resets."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_raft._model.messages import VoteReply
from streambus_raft._types import NO_NODE, NodeId, Role, Term

if TYPE_CHECKING:
    from streambus_raft._core.state import Node


def become_follower(node: Node, term: Term, leader: NodeId) -> None:
    """Follow ``leader``, or no leader yet, in ``term``, which is never below the present one."""
    assert term >= node.term
    if term > node.term:
        _enter_term(node, term)
    _leave_office(node)
    if leader != node.leader:
        fail_forwarded_reads(node)
    # A higher term alone does not restart the election clock. Quick candidates that cannot win
    # would otherwise keep the only electable one from campaigning (paper, 5.2).
    if leader != NO_NODE or node.role == Role.LEADER:
        node.draw_timeout()
        node.lost_campaigns = 0
    node.role = Role.FOLLOWER
    node.leader = leader


def become_pre_candidate(node: Node) -> None:
    """Begin a pre-vote; term and vote stay as they are."""
    _leave_office(node)
    fail_forwarded_reads(node)
    node.role = Role.PRE_CANDIDATE
    node.leader = NO_NODE
    node.votes = {}
    node.draw_timeout(again=True)
    node.grace = False


def become_candidate(node: Node) -> None:
    """Begin a new term and vote for this node; its own vote counts when it is durable."""
    _leave_office(node)
    fail_forwarded_reads(node)
    _enter_term(node, Term(node.term + 1))
    node.role = Role.CANDIDATE
    node.leader = NO_NODE
    node.vote = node.id
    node.votes = {}
    node.draw_timeout(again=True)
    node.timeout_ticks <<= node.lost_campaigns  # the voters' disks may be slow
    node.grace = False
    own = VoteReply(
        node.id, node.id, node.term, pre_vote=False, granted=True, storage_id=node.storage_id
    )
    node.send_durable(own)


def _enter_term(node: Node, term: Term) -> None:
    node.term = term
    node.vote = NO_NODE
    # Drop messages that still wait for the disk: they belong to an older term, and their receivers
    # would ignore them.
    node.writes.gated.clear()


def _leave_office(node: Node) -> None:
    """Drop a leader's state; this node's own reads that waited for a quorum fail."""
    node.progress = {}
    node.proposed.clear()
    node.transfer.target = NO_NODE
    node.reads.rounds_acked = {}
    node.reads.round_times.clear()
    node.reads.round_wanted = False
    for origin, ticket in node.reads.deferred:
        if origin == node.id:
            node.reads.failed.append(ticket)
    for _, _, origin, ticket in node.reads.waiting:
        if origin == node.id:
            node.reads.failed.append(ticket)
    node.reads.deferred.clear()
    node.reads.waiting.clear()


def fail_forwarded_reads(node: Node) -> None:
    """Fail the reads that were sent to a leader whom this node no longer follows."""
    node.reads.failed.extend(node.reads.forwarded)
    node.reads.forwarded.clear()
