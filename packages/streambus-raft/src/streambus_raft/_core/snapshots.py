"""Sending and receiving snapshots in chunks.

After each chunk the receiver reports how many bytes are durable, and the sender continues from
there, so an interrupted transfer resumes. The response to the first chunk also covers bytes
received from an earlier attempt or leader: snapshots with equal metadata have equal bytes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_raft._core import catch_up
from streambus_raft._core.progress import Progress, ProgressState
from streambus_raft._model.messages import SnapshotChunk, SnapshotReply
from streambus_raft._model.storage import SnapshotPiece
from streambus_raft.errors import SnapshotGoneError

if TYPE_CHECKING:
    from streambus_raft._core.state import Node
    from streambus_raft._types import NodeId


# The leader's side


def start_sending(node: Node, member: NodeId, progress: Progress) -> None:
    """Send the newest snapshot to a member that needs compacted entries."""
    progress.become_snapshot(node.storage.snapshot())
    _send_chunk(node, member, progress)


def _send_chunk(node: Node, member: NodeId, progress: Progress) -> None:
    meta = progress.snapshot
    assert meta is not None
    try:
        data = node.storage.read_snapshot(
            meta, progress.snapshot_offset, node.config.snapshot_chunk_bytes
        )
    except SnapshotGoneError:
        meta = node.storage.snapshot()
        progress.become_snapshot(meta)
        data = node.storage.read_snapshot(meta, 0, node.config.snapshot_chunk_bytes)
    progress.snapshot_idle_ticks = 0
    node.send(
        SnapshotChunk(
            node.id, member, node.term, progress.session, meta, progress.snapshot_offset, data
        )
    )


def resend_if_idle(node: Node, member: NodeId, progress: Progress) -> None:
    """Resend a chunk that has gone unacknowledged for an election timeout."""
    if progress.snapshot_idle_ticks >= node.config.election_ticks:
        _send_chunk(node, member, progress)


def count_idle_tick(progress: Progress) -> None:
    """Advance the resend timer of the in-flight snapshot chunk by one tick."""
    if progress.state == ProgressState.SNAPSHOT:
        progress.snapshot_idle_ticks += 1


def stop_if_caught_up(node: Node, progress: Progress) -> None:
    """Resume log replication if the member has caught up enough to skip the snapshot."""
    if progress.match + 1 >= node.log.first():
        progress.become_probe()


def handle_snapshot_reply(node: Node, message: SnapshotReply, progress: Progress) -> bool:
    """Send the next chunk; return whether the member now holds the whole snapshot."""
    meta = progress.snapshot
    if meta is None or message.index != meta.index:
        node.ignored += 1
        return False
    if message.done or message.offset > progress.snapshot_offset:
        catch_up.record_chunk(progress, meta.index)
    if message.done:
        progress.record_ack(meta.index)
        progress.become_probe()
        return True
    if message.offset != progress.snapshot_offset and message.offset < meta.size_bytes:
        progress.snapshot_offset = message.offset
        _send_chunk(node, message.sender, progress)
    return False


# The follower's side


def handle_chunk(node: Node, message: SnapshotChunk) -> bool:
    """Handle a chunk; return whether the snapshot is complete and replaces the log."""
    meta = message.meta
    if meta.index <= node.commit:
        _reply(node, message, 0, done=True)
        return False
    if node.log.matches(meta.index, meta.term):
        # The log already covers the snapshot, so only the commit index advances.
        node.commit = meta.index
        node.commit_advanced = True
        _reply(node, message, 0, done=True)
        return False
    if node.partial_snapshot != meta:
        if message.offset:
            _reply(node, message, 0, done=False)
            return False
        node.partial_snapshot, node.partial_bytes = meta, 0
    if node.partial_bytes == meta.size_bytes and meta.size_bytes:
        # All chunks are here: power was lost between the last one and the installation.
        _install(node)
        _reply(node, message, 0, done=True)
        return True
    if message.offset != node.partial_bytes:
        _reply(node, message, node.partial_bytes, done=False)
        return False
    received = node.partial_bytes + len(message.data)
    if received > meta.size_bytes or (not message.data and meta.size_bytes):
        node.ignored += 1
        return False
    node.writes.pieces.append(SnapshotPiece(meta, message.offset, message.data))
    node.partial_bytes = received
    if received < meta.size_bytes:
        _reply(node, message, received, done=False)
        return False
    _install(node)
    _reply(node, message, 0, done=True)
    return True


def _reply(node: Node, message: SnapshotChunk, offset: int, *, done: bool) -> None:
    node.send_durable(
        SnapshotReply(
            node.id,
            message.sender,
            node.term,
            message.session,
            message.meta.index,
            offset,
            done=done,
            storage_id=node.storage_id,
        )
    )


def _install(node: Node) -> None:
    """Replace the log and its configurations with the received snapshot.

    The state machine restores the snapshot once it is durable.
    """
    meta = node.partial_snapshot
    assert meta is not None
    node.writes.install = meta
    node.partial_snapshot, node.partial_bytes = None, 0
    node.log.restore(meta)
    node.conf_history.restore(meta.index, meta.membership)
    node.commit = meta.index
    node.commit_advanced = True
