"""Detects a data directory whose only voter has older metadata than another process.

That follows from copying a running service file by file, or from restoring or repairing one
folder. The voter would elect itself, and write new entries at indexes that the other process has
already applied. Their metadata would then differ without any error.
"""

from __future__ import annotations

import shlex
import sys
from random import Random
from typing import TYPE_CHECKING, NamedTuple

from streambus_broker.config.processes import process_node_id
from streambus_broker.errors import StoredStateError
from streambus_broker.quorum.identity import stored_cluster_id
from streambus_broker.quorum.raft_log import TreeLogStorage
from streambus_raft import EntryKind, decode_membership
from streambus_raft.errors import RaftError
from streambus_storage import LSMTree, StorageError, is_locked

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path


class MetadataLog(NamedTuple):
    """A summary of a stopped process's metadata log."""

    cluster_id: str
    voters: frozenset[int]
    current_term: int
    last_term: int
    last_index: int
    commit_index: int

    def is_ahead_of(self, voter_id: int, voter: MetadataLog) -> bool:
        """Whether a cluster's only voter has lost entries of this log.

        Uncommitted entries do not count: a leader sends them before it has synced them.
        """
        return (
            self.cluster_id == voter.cluster_id
            and self.voters == voter.voters == {voter_id}
            and (self.commit_index > voter.last_index or self.last_term > voter.current_term)
        )


def check_metadata(node_id: int, directories: Mapping[int, Path]) -> None:
    """Compare the metadata logs of a host's processes, given their directories by index.

    Raises:
        StoredStateError: The only voter has lost entries that another process has.
    """
    logs = {index: log for index, path in directories.items() if (log := _read(path / "meta"))}
    for index, log in logs.items():
        if any(each.is_ahead_of(process_node_id(node_id, index), log) for each in logs.values()):
            root = str(directories[0])
            problem = f"has older metadata in process {index}, the only voter, than in another one"
            remedy = (
                "nothing was changed; restore all folders from one moment, or run"
                f" `streambus recover {shlex.quote(root)} --force`, which keeps the newest metadata"
                " (--dry-run states the loss)"
            )
            raise StoredStateError(root, problem, remedy)


def _read(path: Path) -> MetadataLog | None:
    """None if the log is missing, damaged or in use; its process reports that."""
    try:
        if is_locked(str(path)):
            return None
        with LSMTree.open(str(path), read_only=True) as tree:
            log = TreeLogStorage(tree, Random())  # noqa: S311 - unused in a read-only tree
            return _summarize(stored_cluster_id(tree), log)
    except StorageError, RaftError, OSError:
        return None


def _summarize(cluster_id: str, log: TreeLogStorage) -> MetadataLog:
    state, last = log.state(), log.last_index()
    membership, start = state.snapshot.membership, state.snapshot.index + 1
    for entry in log.entries(start, last + 1, sys.maxsize) if start <= last else ():
        if entry.kind == EntryKind.MEMBERSHIP:
            membership = decode_membership(entry.data)
    voters = frozenset((*membership.voters, *membership.outgoing))
    commit = max(state.snapshot.index, state.hard_state.commit)
    return MetadataLog(cluster_id, voters, state.hard_state.term, log.term(last), last, commit)
