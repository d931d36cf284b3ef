"""Detection of replaced disks by storage id.

A member that lost its disk has forgotten its votes and acknowledgements. If the member kept voting,
a majority could make two conflicting decisions. Each storage therefore gets a random id at
creation. Every response carries the id, and the configuration records it.

A voter with an unexpected storage id does not count towards quorums, vote or campaign, but still
receives the log. To restore the voter, demote it (``ChangeKind.LEARNER``) and promote it again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_raft._core.state import become_follower
from streambus_raft._model.messages import (
    AppendRequest,
    Heartbeat,
    Message,
    Refusal,
    SnapshotChunk,
    VoteRequest,
)
from streambus_raft._types import NO_NODE

if TYPE_CHECKING:
    from streambus_raft._core.progress import Progress
    from streambus_raft._core.state import Node
    from streambus_raft._model.membership import Membership
    from streambus_raft._types import NodeId

REASON_CHARACTERS_MAX = 1000
"""Maximum length of the quarantine reason sent to peers."""


def check_storage_ids(node: Node) -> None:
    """After a configuration change, recheck each member's storage id against the recorded id."""
    current = node.conf_history.current
    for member, progress in node.progress.items():
        known = current.storage_of(member)
        if known is not None and progress.storage_id:
            progress.foreign = known != progress.storage_id
        elif not current.is_voter(member):
            progress.foreign = False


def renew_sessions(node: Node, before: Membership) -> None:
    """Reset replication progress for members whose storage id is to be learned again.

    Otherwise the leader would record the lost disk's storage id in the configuration, and exclude
    the replacement disk from quorums. A voter may be demoted before its id was ever recorded.
    """
    after = node.conf_history.current
    for member in node.progress:
        is_demoted = before.is_voter(member) and not after.is_voter(member)
        was_recorded = before.storage_of(member) is not None
        if (was_recorded or is_demoted) and after.storage_of(member) is None:
            node.progress[member] = node.new_progress(node.log.last)
            node.reads.rounds_acked.pop(member, None)


def admit_reply(node: Node, member: NodeId, progress: Progress, storage_id: int) -> bool:
    """Whether a reply's storage id matches the member's current replication session.

    A different id means that the disk was replaced, and starts a new session. A late reply from the
    old disk then cannot count as progress of the new disk.
    """
    if progress.storage_id == storage_id:
        return True
    known = node.conf_history.current.storage_of(member)
    if not progress.storage_id:
        progress.storage_id = storage_id
        progress.foreign = known is not None and known != storage_id
        return True
    fresh = node.new_progress(node.log.last + 1)
    fresh.storage_id = storage_id
    if known is not None or node.conf_history.current.is_voter(member):
        fresh.foreign = storage_id != (progress.storage_id if known is None else known)
    node.progress[member] = fresh
    node.reads.rounds_acked.pop(member, None)
    return False


def enter_quarantine(node: Node, reason: str) -> None:
    """Quarantine this node: stop writing, and send only refusals."""
    if node.quarantine is not None:
        return
    become_follower(node, node.term, NO_NODE)
    node.quarantine = reason
    node.writes.deferred_messages.clear()
    node.messages.clear()


def send_refusal(node: Node, message: Message) -> None:
    """Send the quarantine reason to a leader or candidate."""
    if isinstance(message, AppendRequest | Heartbeat | SnapshotChunk | VoteRequest):
        reason = (node.quarantine or "")[:REASON_CHARACTERS_MAX]
        node.messages.append(Refusal(node.id, message.sender, node.term, node.storage_id, reason))
