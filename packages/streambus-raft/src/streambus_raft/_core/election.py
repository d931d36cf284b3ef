"""Elections: requesting and granting votes, and becoming leader.

Rules:

- A vote is durable before another node hears of it. A candidate also counts its own vote only once
  it is durable (paper, figure 2).
- A pre-vote changes nothing at the voter. It only decides whether the asking node campaigns
  (thesis, section 9.6).
- A node that has heard from a leader within ``election_ticks`` ignores candidates and their terms.
  The exception is a leadership transfer (thesis, section 4.2.3).
- A node's vote depends only on its log and on any vote that it has already cast. The node ignores
  its own configuration, which may be older than the candidate's. The candidate counts only the
  voters and storage ids recorded in its own log.
- An election waits for slow disks. A node does not time out while it persists its vote, and then
  allows the others as much time to persist their votes. A candidate that times out waits longer
  next time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_raft._core.quorum import VoteResult, vote_result
from streambus_raft._core.replication import append_as_leader, broadcast_appends, reconcile_progress
from streambus_raft._core.state import become_candidate, become_follower, become_pre_candidate
from streambus_raft._model.entry import Entry, EntryKind
from streambus_raft._model.messages import VoteReply, VoteRequest
from streambus_raft._types import NO_NODE, Role, Term

if TYPE_CHECKING:
    from streambus_raft._core.state import Node
    from streambus_raft._types import NodeId

_STAGGER_TICKS = 2
"""Ticks between the staggered campaigns of successive voters after the leader's process exits."""
_SYNCS_AWAITED = 3
"""After a slow local fsync, an election waits this many more fsync durations for votes.

Another voter's fsync may be queued behind its earlier writes.
"""
_BACKOFF_EXPONENT_MAX = 3


def may_campaign(node: Node) -> bool:
    """Whether this node is a voter whose storage has the registered id and is not stalled."""
    return (
        node.quarantine is None
        and node.conf_history.may_campaign(node.id, node.commit)
        and not node.has_storage_mismatch()
        and not node.is_stalled()
        and node.log.base is None
    )


def past_election_timeout(node: Node) -> bool:
    """Whether this follower or candidate has waited long enough for a leader.

    A sole voter campaigns immediately. As a candidate it waits for its own vote to become durable.
    """
    if node.leader == NO_NODE and node.is_only_voter():
        return node.role == Role.FOLLOWER
    return node.elapsed_ticks >= node.timeout_ticks and not _is_persisting_vote(node)


def _is_persisting_vote(node: Node) -> bool:
    in_flight = node.writes.under_way
    is_pending = bool(in_flight) and in_flight[0][0] <= node.writes.vote_sequence
    return is_pending and node.leader == NO_NODE


def vote_persisted(node: Node, sync_ticks: int) -> None:
    """Extend the election timeout if persisting the vote took longer than a heartbeat interval."""
    if node.leader == NO_NODE and sync_ticks > node.config.heartbeat_ticks:
        node.timeout_ticks += (1 + _SYNCS_AWAITED) * sync_ticks


def on_election_timeout(node: Node) -> None:
    """Campaign after a timeout, or stop following the silent leader.

    A node that may not campaign stops following, too. Otherwise it would continue refusing votes to
    a successor, to protect a leader that is gone.
    """
    if node.role == Role.CANDIDATE and node.config.pre_vote:  # a majority was reachable
        node.lost_campaigns = min(node.lost_campaigns + 1, _BACKOFF_EXPONENT_MAX)
    if (node.config.priority or node.is_only_voter()) and may_campaign(node):
        campaign(node)
    else:
        become_follower(node, node.term, NO_NODE)
        node.reset_election_timeout()


def leader_gone(node: Node, leader: NodeId) -> None:
    """Stop following a leader whose process has ended, and campaign soon.

    The voters campaign one after another, by id, two ticks apart. If all of them campaigned at
    once, none would win. A voter keeps refusing votes until it learns that the leader has exited.
    """
    if node.role == Role.LEADER or node.leader != leader:
        return
    become_follower(node, node.term, NO_NODE)
    current = node.conf_history.current
    rank = sum(1 for each in current.voters if each < node.id and each != leader)
    node.timeout_ticks = min(node.timeout_ticks, node.elapsed_ticks + 1 + _STAGGER_TICKS * rank)


def campaign(node: Node, *, transfer: bool = False) -> None:
    """Try to become leader. With pre-vote, first ask the others whether this node could win."""
    if node.role == Role.LEADER or not may_campaign(node):
        return
    if node.config.pre_vote and not transfer:
        become_pre_candidate(node)
        _request_votes(node, Term(node.term + 1), pre_vote=True, transfer=False)
        _record_vote(node, node.id, granted=True)
    else:
        become_candidate(node)
        _request_votes(node, node.term, pre_vote=False, transfer=transfer)


def _request_votes(node: Node, term: Term, *, pre_vote: bool, transfer: bool) -> None:
    current = node.conf_history.current
    for voter in sorted({*current.voters, *current.outgoing}):
        if voter == node.id:
            continue
        request = VoteRequest(
            node.id, voter, term, node.log.last, node.log.last_term, pre_vote, transfer
        )
        if pre_vote:
            node.send(request)
        else:
            node.send_durable(request)


def is_from_removed_node(node: Node, message: VoteRequest) -> bool:
    """Whether a non-member with an outdated log challenges a known leader.

    A removed node never receives the entry that removes it, and keeps campaigning. Without
    ``pre_vote`` and ``check_quorum``, each of its terms would depose the leader.
    """
    return (
        node.leader != NO_NODE
        and message.sender not in node.conf_history.current.members()
        and not node.log.is_up_to_date(message.last_index, message.last_term)
    )


def handle_vote_request(node: Node, message: VoteRequest) -> None:
    """Grant or refuse a vote.

    Unless the request is a pre-vote, this node has already advanced to the request's term.
    """
    up_to_date = node.log.is_up_to_date(message.last_index, message.last_term)
    can_vote = node.leader == NO_NODE and node.vote in (NO_NODE, message.sender)
    if message.pre_vote:
        granted = up_to_date and (
            message.term > node.term or (message.term == node.term and can_vote)
        )
    else:
        voted = node.vote == message.sender
        granted = message.term == node.term and up_to_date and (voted or can_vote)
    if granted and not message.pre_vote:
        node.vote = message.sender
        node.elapsed_ticks = 0
    node.send_durable(
        VoteReply(
            node.id,
            message.sender,
            message.term if granted else node.term,
            message.pre_vote,
            granted,
            node.storage_id,
        )
    )


def handle_vote_reply(node: Node, message: VoteReply) -> None:
    """Count a vote response for the current campaign; ignore stale responses."""
    if message.pre_vote:
        requested = Term(node.term + 1) if message.granted else node.term
        expected = node.role == Role.PRE_CANDIDATE and message.term <= requested
        if message.granted and message.term != requested:
            expected = False
    else:
        expected = node.role == Role.CANDIDATE and message.term == node.term
    known = node.conf_history.current.storage_of(message.sender)
    if not expected or (known is not None and known != message.storage_id):
        node.ignored += 1
        return
    _record_vote(node, message.sender, granted=message.granted)


def _record_vote(node: Node, voter: int, *, granted: bool) -> None:
    node.votes.setdefault(voter, granted)  # type: ignore[arg-type]  # a sender is a NodeId
    result = vote_result(node.conf_history.current, node.votes)
    if result == VoteResult.PENDING:
        return
    if result == VoteResult.LOST:
        become_follower(node, node.term, NO_NODE)
    elif node.role == Role.PRE_CANDIDATE:
        become_candidate(node)
        _request_votes(node, node.term, pre_vote=False, transfer=False)
    else:
        _become_leader(node)


def _become_leader(node: Node) -> None:
    """Become leader and append a no-op entry, whose commit also commits all earlier entries."""
    node.role = Role.LEADER
    node.leader = node.id
    node.lost_campaigns = 0
    node.votes = {}
    node.elapsed_ticks = node.no_quorum_ticks = 0
    node.heartbeat_elapsed_ticks = 0
    node.lease_forfeited = False
    node.reads.round = 0
    node.sessions = 0
    node.term_start = node.log.last + 1
    append_as_leader(node, [Entry(node.term_start, node.term, EntryKind.NOOP, b"")])
    for member in node.conf_history.current.members():
        if member != node.id:
            node.progress[member] = node.new_progress(node.term_start)
    reconcile_progress(node)
    broadcast_appends(node)
