"""Linearizable reads without writing to the log: ReadIndex and leases (thesis, section 6.4).

The leader records its commit index when a read arrives. The read may be served once a quorum
acknowledges a heartbeat round that began *afterwards*, which confirms leadership. A new leader
defers reads until it commits an entry of its own term, because its commit index may be stale.

A leader lease serves reads without waiting for a heartbeat round. After acknowledging a round, a
quorum refuses other candidates for some time, so no other node can become leader. Leases assume
bounded clock drift. A leadership transfer's ``TimeoutNow`` message disables leases for the rest of
the term.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_raft._core.quorum import quorum_value
from streambus_raft._core.ready import ReadState
from streambus_raft._model.messages import ReadReply, ReadRequest
from streambus_raft._types import NO_NODE, Index, NodeId, Role

if TYPE_CHECKING:
    from streambus_raft._core.state import Node


def start_read(node: Node) -> int:
    """Start a local read and return its id; a later ``Ready`` reports it as confirmed or failed."""
    ticket = node.reads.next_ticket
    node.reads.next_ticket += 1
    if node.role == Role.LEADER:
        _enqueue(node, node.id, ticket)
    elif node.leader != NO_NODE:
        node.reads.forwarded[ticket] = node.ticks
        node.send(ReadRequest(node.id, node.leader, node.term, ticket))
    else:
        node.reads.failed.append(ticket)
    return ticket


def pending_reads(node: Node) -> int:
    """Count the reads that are neither confirmed nor failed."""
    return len(node.reads.deferred) + len(node.reads.waiting) + len(node.reads.forwarded)


def handle_read_request(node: Node, message: ReadRequest) -> None:
    """Handle a follower's read, or refuse it."""
    known = message.sender in node.progress
    if node.role != Role.LEADER or not known or _is_full(node):
        refuse_read(node, message)
        return
    _enqueue(node, message.sender, message.ticket)


def refuse_read(node: Node, message: ReadRequest) -> None:
    """Tell the requester to retry the read, possibly at another node."""
    node.send(ReadReply(node.id, message.sender, node.term, message.ticket, 0))


def _is_full(node: Node) -> bool:
    return pending_reads(node) >= node.config.pending_reads_max


def handle_read_reply(node: Node, message: ReadReply) -> None:
    """Handle the leader's response to a forwarded read."""
    if node.reads.forwarded.pop(message.ticket, None) is None:
        node.ignored += 1
    elif message.index:
        node.reads.answered.append(ReadState(message.ticket, message.index))
    else:
        node.reads.failed.append(message.ticket)


def _enqueue(node: Node, origin: NodeId, ticket: int) -> None:
    if not node.committed_in_term():
        node.reads.deferred.append((origin, ticket))
        return
    node.reads.waiting.append((node.reads.round + 1, node.commit, origin, ticket))
    node.reads.round_wanted = True


def enqueue_deferred(node: Node) -> None:
    """Resume the reads that were deferred until the first commit of this term."""
    deferred, node.reads.deferred = node.reads.deferred, []
    for origin, ticket in deferred:
        _enqueue(node, origin, ticket)


def begin_round(node: Node) -> int:
    """Begin a heartbeat round, timestamped with the last tick's time; return its number."""
    node.reads.round += 1
    node.reads.round_wanted = False
    node.reads.round_times.append((node.reads.round, node.now))
    return node.reads.round


def acknowledge_round(node: Node, member: NodeId, number: int) -> None:
    """Record that a member has acknowledged a heartbeat round."""
    if number > node.reads.round:
        node.ignored += 1
    elif number > node.reads.rounds_acked.get(member, 0):
        node.reads.rounds_acked[member] = number


def _confirmed_round(node: Node) -> int:
    """Return the number of the last heartbeat round that a quorum has acknowledged."""
    return quorum_value(
        node.conf_history.current, {**node.reads.rounds_acked, node.id: node.reads.round}
    )


def release_reads(node: Node) -> None:
    """Confirm the pending reads whose heartbeat round a quorum has acknowledged."""
    if not node.reads.waiting and len(node.reads.round_times) < 2:
        return
    confirmed = _confirmed_round(node)
    while node.reads.waiting and node.reads.waiting[0][0] <= confirmed:
        _, index, origin, ticket = node.reads.waiting.popleft()
        if origin == node.id:
            node.reads.answered.append(ReadState(ticket, index))
        else:
            node.send(ReadReply(node.id, origin, node.term, ticket, index))
    while len(node.reads.round_times) > 1 and node.reads.round_times[1][0] <= confirmed:
        node.reads.round_times.popleft()


def expire_forwarded(node: Node) -> None:
    """Fail the forwarded reads that have waited for too long: a message was lost."""
    if not node.reads.forwarded:
        return
    limit = node.ticks - node.config.election_ticks
    late = [ticket for ticket, since in node.reads.forwarded.items() if since <= limit]
    for ticket in late:
        del node.reads.forwarded[ticket]
    node.reads.failed.extend(late)


def set_clock(node: Node, now_seconds: float) -> None:
    """Record the current time. If the clock went backwards, discard the heartbeat send times."""
    if now_seconds < node.now:
        node.reads.round_times.clear()
    node.now = now_seconds


def confirmed_at(node: Node, now_seconds: float) -> float | None:
    """Return the start time of the last heartbeat round that a quorum acknowledged, or None."""
    if not node.committed_in_term():
        return None
    if node.is_only_voter():
        return now_seconds
    if not node.reads.round_times:
        return None
    number, started = node.reads.round_times[0]
    return started if number <= _confirmed_round(node) else None


def lease_index(node: Node, now_seconds: float) -> Index | None:
    """Return the commit index if the lease is valid at ``now_seconds``, otherwise None."""
    if node.is_only_voter():
        return node.commit if node.committed_in_term() else None
    if not node.config.check_quorum or node.lease_forfeited or now_seconds < node.now:
        return None
    started = confirmed_at(node, now_seconds)
    if started is None:
        return None
    return node.commit if now_seconds < started + node.config.lease_seconds else None
