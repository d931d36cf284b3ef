"""Log initialization: a node bootstraps a cluster, waits to join one, or refuses to start.

A node cannot tell whether its storage is empty because the node is new or because its disk was
lost. Bootstrapping automatically after a disk loss could create a second cluster, and always would
with a single initial voter. The caller must therefore request the bootstrap explicitly.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_raft._model.hard_state import HardState
from streambus_raft._model.storage import SnapshotPiece, Write, bootstrap_snapshot
from streambus_raft.errors import StorageEmptyError

if TYPE_CHECKING:
    from streambus_raft._model.membership import Membership
    from streambus_raft._model.storage import LogStorage
    from streambus_raft._types import NodeId


def initialize_log(
    storage: LogStorage, node_id: NodeId, founders: Membership, *, bootstrap: bool, join: bool
) -> None:
    """Initialize the log if it is empty. Blocks on disk I/O.

    Args:
        storage: An open log storage that is not in use yet.
        node_id: The node that owns the storage.
        founders: The first configuration.
        bootstrap: Bootstrap the cluster.
        join: Write no configuration, so that the node waits for a leader to add it.

    Raises:
        StorageEmptyError: the storage is empty, and neither ``bootstrap`` nor ``join`` is True.
        StorageError: the storage failed.
    """
    if not is_empty(storage) or join:
        return
    if not bootstrap:
        raise StorageEmptyError(node_id)
    meta = bootstrap_snapshot(founders)
    chunk = SnapshotPiece(meta, 0, b"")
    storage.write(Write(0, None, (chunk,), meta, [], must_sync=True))
    storage.sync()


def is_empty(storage: LogStorage) -> bool:
    """Whether a storage has never held a vote, an entry or a configuration."""
    state = storage.state()
    return (
        state.hard_state == HardState()
        and state.snapshot.index == 0
        and not state.snapshot.membership.voters
        and storage.last_index() == 0
        and state.loss is None
    )
