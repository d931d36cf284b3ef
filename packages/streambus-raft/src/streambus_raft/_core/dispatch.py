"""Message dispatch: check the term, then call the handler for the message type."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_raft._core import election, read_index, replication, snapshots
from streambus_raft._core.identity import admit_reply, enter_quarantine, send_refusal
from streambus_raft._core.state import become_follower
from streambus_raft._model.messages import (
    AppendReply,
    AppendRequest,
    Heartbeat,
    HeartbeatReply,
    Message,
    ReadReply,
    ReadRequest,
    Refusal,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from streambus_raft._types import NO_NODE, NUMBER_MAX, Role

if TYPE_CHECKING:
    from streambus_raft._core.state import Node

_FROM_LEADER = (AppendRequest, Heartbeat, SnapshotChunk)
_TO_LEADER = (AppendReply, HeartbeatReply, SnapshotReply)


def step_message(node: Node, message: Message) -> None:
    """Handle one message."""
    if node.quarantine is not None:
        send_refusal(node, message)
        return
    if isinstance(message, Refusal):
        _handle_refusal(node, message)
        return
    if message.term > node.term:
        if not _enter_higher_term(node, message):
            return
    elif message.term < node.term:
        _reply_to_lower_term(node, message)
        return
    if isinstance(message, _FROM_LEADER):
        _step_follower(node, message)
    elif isinstance(message, _TO_LEADER):
        _step_leader(node, message)
    elif isinstance(message, VoteRequest):
        election.handle_vote_request(node, message)
    elif isinstance(message, VoteReply):
        election.handle_vote_reply(node, message)
    elif isinstance(message, ReadRequest):
        read_index.handle_read_request(node, message)
    elif isinstance(message, ReadReply):
        read_index.handle_read_reply(node, message)
    else:
        _handle_timeout_now(node, message)


def _enter_higher_term(node: Node, message: Message) -> bool:
    """Enter the message's higher term if it is valid; return whether to handle the message."""
    if message.term >= NUMBER_MAX:
        # No cluster reaches this term. A node that entered it could never campaign again.
        node.ignored += 1
        return False
    if isinstance(message, VoteRequest):
        if not message.transfer and node.in_leader_lease():
            node.ignored += 1
            return False
        if message.pre_vote:
            return True
        if election.is_from_removed_node(node, message):
            node.ignored += 1
            return False
    elif isinstance(message, VoteReply) and message.pre_vote and message.granted:
        return True
    leader = message.sender if isinstance(message, _FROM_LEADER) else NO_NODE
    become_follower(node, message.term, leader)
    return True


def _reply_to_lower_term(node: Node, message: Message) -> None:
    """Send the current term to a stale leader or candidate; ignore other stale messages.

    Without this response, the leader could coexist forever with a node in a later term. Pre-vote
    and leader stickiness would keep that node from ever winning (etcd issue 5468).
    """
    if isinstance(message, _FROM_LEADER):
        node.send(
            AppendReply(
                node.id,
                message.sender,
                node.term,
                message.session,
                rejected=True,
                index=0,
                hint_index=0,
                hint_term=node.term,
                storage_id=node.storage_id,
            )
        )
    elif isinstance(message, VoteRequest):
        node.send(
            VoteReply(
                node.id,
                message.sender,
                node.term,
                message.pre_vote,
                granted=False,
                storage_id=node.storage_id,
            )
        )
    elif isinstance(message, ReadReply):
        # The response is still valid: leadership was confirmed after the read began.
        read_index.handle_read_reply(node, message)
    elif isinstance(message, ReadRequest):
        # The request reached a former leader. The response carries the new term, so the follower
        # retries at the new leader.
        read_index.refuse_read(node, message)
    else:
        node.ignored += 1


def _step_follower(node: Node, message: AppendRequest | Heartbeat | SnapshotChunk) -> None:
    if node.role == Role.LEADER:
        # A term has one leader, which is this node: the message is a forgery or a fault.
        node.ignored += 1
        return
    if node.role != Role.FOLLOWER or node.leader != message.sender:
        become_follower(node, message.term, message.sender)
    node.elapsed_ticks = 0
    node.restart_grace = False
    reason = None
    if isinstance(message, AppendRequest):
        reason = replication.handle_append(node, message)
    elif isinstance(message, Heartbeat):
        reason = replication.handle_heartbeat(node, message)
    else:
        snapshots.handle_chunk(node, message)
    if reason is not None:
        enter_quarantine(node, reason)
        send_refusal(node, message)


def _step_leader(node: Node, message: AppendReply | HeartbeatReply | SnapshotReply) -> None:
    progress = node.progress.get(message.sender)
    if node.role != Role.LEADER or progress is None or message.session != progress.session:
        node.ignored += 1
        return
    if not admit_reply(node, message.sender, progress, message.storage_id):
        node.ignored += 1
        return
    progress.quarantine_reason = None
    progress.active = not progress.foreign
    if isinstance(message, AppendReply):
        replication.handle_append_reply(node, message, progress)
    elif isinstance(message, HeartbeatReply):
        if not progress.foreign:
            read_index.acknowledge_round(node, message.sender, message.round)
        replication.handle_heartbeat_reply(node, message, progress)
    elif snapshots.handle_snapshot_reply(node, message, progress):
        replication.advance_commit(node)
        replication.send_appends(node, message.sender, progress)


def _handle_refusal(node: Node, message: Refusal) -> None:
    progress = node.progress.get(message.sender)
    if progress is None:
        node.ignored += 1
    else:
        progress.quarantine_reason = message.reason


def _handle_timeout_now(node: Node, message: TimeoutNow) -> None:
    """Campaign immediately for a leadership transfer, even though the leader is still alive."""
    if node.role == Role.LEADER or message.sender != node.leader:
        node.ignored += 1
        return
    election.campaign(node, transfer=True)
