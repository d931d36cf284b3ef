"""Appending, sending, acknowledging and committing entries."""

from __future__ import annotations

from operator import itemgetter
from typing import TYPE_CHECKING

from streambus_raft._core import snapshots
from streambus_raft._core.identity import check_storage_ids, renew_sessions
from streambus_raft._core.progress import Progress, ProgressState
from streambus_raft._core.quorum import quorum_value
from streambus_raft._model.entry import Entry, EntryKind, entries_bytes
from streambus_raft._model.membership import decode_membership
from streambus_raft._model.messages import AppendReply, AppendRequest, Heartbeat, HeartbeatReply
from streambus_raft._types import Index, NodeId, Role
from streambus_raft.errors import CompactedError

if TYPE_CHECKING:
    from streambus_raft._core.state import Node
    from streambus_raft._model.membership import Membership

_kind_of = itemgetter(2)


# The leader's side


def append_as_leader(node: Node, entries: list[Entry]) -> None:
    """Add entries of this term to the leader's own log; ``send_appends`` sends them later."""
    memberships = _memberships_in(entries)
    node.log.append(entries)
    _adopt_memberships(node, memberships)


def _memberships_in(entries: list[Entry]) -> list[tuple[Index, Membership]]:
    """Decode the configurations among new entries.

    Raises:
        MessageMalformedError: a configuration is malformed.
    """
    if EntryKind.MEMBERSHIP not in map(_kind_of, entries):
        return []
    return [
        (entry.index, decode_membership(entry.data))
        for entry in entries
        if entry.kind == EntryKind.MEMBERSHIP
    ]


def _adopt_memberships(node: Node, memberships: list[tuple[Index, Membership]]) -> None:
    """Activate new configurations."""
    if not memberships:
        return
    before = node.conf_history.current
    for index, membership in memberships:
        node.conf_history.append(index, membership)
    if node.role == Role.LEADER:
        reconcile_progress(node)
        renew_sessions(node, before)


def reconcile_progress(node: Node) -> None:
    """Keep a ``Progress`` for each other member; a new member gets a new replication session."""
    members = node.conf_history.current.members()
    node.is_leaving = not node.is_voter()
    for member in [each for each in node.progress if each not in members]:
        del node.progress[member]
        node.reads.rounds_acked.pop(member, None)
    for member in members:
        if member != node.id and member not in node.progress:
            progress = node.progress[member] = node.new_progress(node.log.last)
            # A new member has had no time to respond, so the next quorum check counts it as active.
            progress.active = True
    check_storage_ids(node)


def broadcast_appends(node: Node) -> None:
    """Send new entries to every member whose window allows it."""
    for member, progress in node.progress.items():
        send_appends(node, member, progress)


def send_appends(node: Node, member: NodeId, progress: Progress) -> None:
    """Send new entries to one member until its window is full."""
    last = node.log.last
    while not progress.is_paused and progress.next <= last:
        if not _send_append(node, member, progress):
            return


def _send_append(node: Node, member: NodeId, progress: Progress) -> bool:
    """Send one append, perhaps an empty one; begin a snapshot if the entries were compacted."""
    log, previous = node.log, progress.next - 1
    entries: list[Entry] = []
    try:
        previous_term = log.term(previous)
        if progress.next <= log.last:
            entries = log.entries(progress.next, log.last + 1, node.config.append_bytes_max)
    except CompactedError:
        snapshots.start_sending(node, member, progress)
        return False
    node.send(
        AppendRequest(
            node.id,
            member,
            node.term,
            progress.session,
            previous,
            previous_term,
            node.commit,
            entries,
        )
    )
    if progress.state == ProgressState.REPLICATE:
        if entries:
            progress.next = entries[-1].index + 1
            progress.window.sent.add(entries[-1].index, entries_bytes(entries))
        progress.commit_sent = max(progress.commit_sent, min(node.commit, progress.next - 1))
    else:
        progress.probe_sent = True
    return True


def advance_commit(node: Node) -> None:
    """Commit the entries that a quorum holds, once they include an entry of this term.

    An entry of an earlier term may still be overwritten, even on a majority (paper, figure 8).
    """
    reached = quorum_value(node.conf_history.current, node.match_indexes())
    if reached > node.commit and node.log.term(reached) == node.term:
        _commit_to(node, reached)


def _commit_to(node: Node, index: Index) -> None:
    if index <= node.commit:
        return
    node.commit = index
    node.commit_advanced = True
    node.proposed.release(index)


def handle_append_reply(node: Node, message: AppendReply, progress: Progress) -> None:
    """Handle a member's response to an append."""
    if message.rejected:
        hint, _ = node.log.find_match_point(message.hint_index, message.hint_term)
        if progress.record_rejection(message.index, hint):
            send_appends(node, message.sender, progress)
            _probe_if_needed(node, message.sender, progress)
        return
    if message.index > node.log.last:
        node.ignored += 1
        return
    was_paused = progress.is_paused
    advanced = progress.record_ack(message.index)
    if progress.state == ProgressState.PROBE:
        progress.become_replicate()
    elif progress.state == ProgressState.SNAPSHOT:
        snapshots.stop_if_caught_up(node, progress)
    if advanced:
        advance_commit(node)
    if advanced or was_paused:
        send_appends(node, message.sender, progress)


def _probe_if_needed(node: Node, member: NodeId, progress: Progress) -> None:
    """Send an append even without new entries: the response tells where the logs match."""
    if progress.state == ProgressState.PROBE and not progress.probe_sent:
        _send_append(node, member, progress)


def handle_heartbeat_reply(node: Node, message: HeartbeatReply, progress: Progress) -> None:
    """Handle a heartbeat reply: resend the member's missing entries, which may have been lost."""
    if progress.state == ProgressState.SNAPSHOT:
        snapshots.resend_if_idle(node, message.sender, progress)
        return
    if progress.state == ProgressState.REPLICATE and progress.window.is_full:
        progress.window.sent.release_first()
    if progress.match < node.log.last or progress.state == ProgressState.PROBE:
        # In REPLICATE this append may be empty. If earlier appends were lost, the member rejects
        # it.
        _send_append(node, message.sender, progress)


def send_heartbeats(node: Node, round_number: int) -> None:
    """Send heartbeats to the members.

    Round 0 only announces a new commit index, and members do not respond to it.
    """
    for member, progress in node.progress.items():
        commit = min(node.commit, progress.match)
        if round_number == 0 and (
            progress.commit_sent >= commit or progress.state != ProgressState.REPLICATE
        ):
            continue
        progress.commit_sent = max(progress.commit_sent, commit)
        node.send(
            Heartbeat(
                node.id,
                member,
                node.term,
                progress.session,
                commit,
                round_number,
                progress.storage_id,
            )
        )


# The follower's side


def handle_append(node: Node, message: AppendRequest) -> str | None:
    """Append a leader's entries; drop an entry of this log only if it contradicts them.

    Returns the reason for a quarantine if the leader's log contradicts a committed entry.
    """
    log, entries = node.log, message.entries
    if message.prev_index < node.commit:
        # Every later leader holds the committed entries too. Skip them: they may be compacted here.
        known = node.commit - message.prev_index
        skipped = entries[:known]
        index = message.prev_index + len(skipped)
        term = skipped[-1].term if skipped else message.prev_term
        if index >= log.first() - 1 and log.term(index) != term:
            return f"the entry committed at {index} differs from the leader's"
        if len(entries) <= known:
            _acknowledge(node, message, node.commit)
            return None
        entries = entries[known:]
    elif not log.matches(message.prev_index, message.prev_term):
        hint, hint_term = log.find_match_point(min(message.prev_index, log.last), message.prev_term)
        node.send(
            AppendReply(
                node.id,
                message.sender,
                node.term,
                message.session,
                rejected=True,
                index=message.prev_index,
                hint_index=hint,
                hint_term=hint_term,
                storage_id=node.storage_id,
            )
        )
        return None
    fresh = entries[log.find_conflict(entries) :]
    if fresh:
        memberships = _memberships_in(fresh)  # a malformed entry changes nothing
        if fresh[0].index <= log.last:
            log.truncate(fresh[0].index)
            node.conf_history.truncate(fresh[0].index)
        log.append(fresh)
        _adopt_memberships(node, memberships)
    verified = message.prev_index + len(message.entries)
    _commit_to(node, min(message.commit, verified))
    _acknowledge(node, message, verified)
    return None


def _acknowledge(node: Node, message: AppendRequest, index: Index) -> None:
    node.send_durable(
        AppendReply(
            node.id,
            message.sender,
            node.term,
            message.session,
            rejected=False,
            index=index,
            hint_index=0,
            hint_term=node.term,
            storage_id=node.storage_id,
        )
    )


def handle_heartbeat(node: Node, message: Heartbeat) -> str | None:
    """Handle a heartbeat. Returns the reason for a quarantine if this log has lost entries."""
    if message.storage_id == node.storage_id:
        if message.commit > node.log.last:
            return (
                f"the leader knows of entries up to {message.commit} that this storage"
                f" acknowledged; it ends at {node.log.last}"
            )
        _commit_to(node, message.commit)
    if message.round:
        node.send(
            HeartbeatReply(
                node.id, message.sender, node.term, message.session, message.round, node.storage_id
            )
        )
    return None
