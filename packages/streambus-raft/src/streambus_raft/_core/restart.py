"""Restore a node from its storage, and check the storage for data loss."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_raft._core.state import Node
from streambus_raft._model.entry import EntryKind
from streambus_raft._model.membership import decode_membership

if TYPE_CHECKING:
    from streambus_raft._core.config import Config
    from streambus_raft._model.storage import LogReader
    from streambus_raft._types import Dice, Index

SCAN_BYTES = 4 << 20
"""Bytes of the log that are read at a time, to find the configurations in it."""


def open_node(config: Config, storage: LogReader, random: Dice, applied: Index | None) -> Node:
    """Make a node from its storage. Cost: linear in the log after the snapshot."""
    node = Node(config, storage, random)
    node.quarantine = _detect_data_loss(node, applied)
    if node.quarantine is None:
        _scan_memberships(node)
        _restore_applied_index(node, applied)
    node.reset_election_timeout()
    return node


def _detect_data_loss(node: Node, applied: Index | None) -> str | None:
    """Describe the entries or votes that this storage has lost; None if it lost nothing."""
    state = node.storage.state()
    log = node.log
    if state.loss is not None:
        return state.loss
    snapshot, hard_state = state.snapshot.index, state.hard_state
    if log.last < snapshot:
        return f"the log ends at {log.last}, before the snapshot at {snapshot}"
    if log.first() > snapshot + 1:
        return f"entries before {log.first()} are gone, and the snapshot ends at {snapshot}"
    if hard_state.commit > log.last:
        return f"entry {hard_state.commit} was committed, but the log ends at {log.last}"
    if applied is not None and applied > log.last:
        return f"entry {applied} was applied, but the log ends at {log.last}"
    if log.last_term > hard_state.term:
        return f"the log has term {log.last_term}, but the stored term is only {hard_state.term}"
    return None


def _scan_memberships(node: Node) -> None:
    index, stop = node.conf_history.index + 1, node.log.last + 1
    while index < stop:
        entries = node.storage.entries(index, stop, SCAN_BYTES)
        for entry in entries:
            if entry.kind == EntryKind.MEMBERSHIP:
                node.conf_history.append(entry.index, decode_membership(entry.data))
        index = entries[-1].index + 1


def _restore_applied_index(node: Node, applied: Index | None) -> None:
    """Resume applying after ``applied``, or restore the snapshot first."""
    snapshot = node.storage.state().snapshot
    node.commit = max(snapshot.index, node.writes.hard_state.commit, applied or 0)
    if applied is not None and applied >= snapshot.index:
        node.applied = node.delivered = applied
    elif snapshot.index:
        node.restore = snapshot
