"""A snapshot with a wrong checksum made the follower mark its own intact storage as corrupt."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

import pytest

from streambus_broker.quorum.raft_log import TreeLogStorage
from streambus_raft import (
    FileLogStorage,
    LogStorage,
    NodeId,
    SnapshotChunk,
    SnapshotMeta,
    SnapshotPiece,
    Term,
    Write,
)
from streambus_raft.errors import SnapshotMismatchError
from streambus_storage import LSMTree
from tests.raft.servers import DISK_TICK_SECONDS, put, run, running

if TYPE_CHECKING:
    from pathlib import Path


@pytest.mark.parametrize("in_tree", [False, True])
def test_the_follower_takes_part_again_after_a_restart(tmp_path: Path, in_tree: bool) -> None:
    def storage(node: int) -> LogStorage:
        if in_tree and node == 2:
            return TreeLogStorage(tree, Random(1))
        return FileLogStorage(tmp_path / str(node), node_id=node)

    async def test() -> None:
        async with running(0, limits={"tick_seconds": DISK_TICK_SECONDS}) as cluster:
            cluster.make_storage = storage
            follower = await cluster.start(2)
            meta = SnapshotMeta(100, Term(5), follower.membership, 3, 1)
            chunk = SnapshotChunk(NodeId(1), NodeId(2), Term(5), 1, meta, 0, b"bad")
            cluster.network.transport(1).send(NodeId(2), [chunk])
            assert isinstance(await follower.wait_failed(), SnapshotMismatchError)
            await cluster.stop(2)
            follower = await cluster.start(2)
            assert follower.metrics().status.quarantine is None
            await cluster.start(3)  # it needs the follower's vote
            await cluster.run_on_leader(lambda leader: leader.propose(put("a", 1)))

    with LSMTree.open(tmp_path / "meta") as tree:
        run(test)


def test_the_broker_drops_the_pieces(tmp_path: Path) -> None:
    """Else the next transfer would continue behind a damaged piece, and fail again."""
    with LSMTree.open(tmp_path) as tree:
        storage = TreeLogStorage(tree, Random(1))
        meta = SnapshotMeta(100, Term(5), storage.snapshot().membership, 2, 1)
        storage.write(Write(1, None, (SnapshotPiece(meta, 0, b"a"),), None, [], must_sync=True))
        last = Write(2, None, (SnapshotPiece(meta, 1, b"b"),), meta, [], must_sync=True)
        with pytest.raises(SnapshotMismatchError):
            storage.write(last)
        assert TreeLogStorage(tree, Random(1)).state().partial is None
