"""A cluster broker that finds corruption while serving repairs it or stops participating.

Records are repaired in place; any other corruption requires a rebuild. Previously the broker stayed
in sync and failed every read of the corrupt data.
"""

from __future__ import annotations

import asyncio

import pytest

from streambus_broker.errors import StoredStateError
from streambus_broker.quorum.identity import load_identity, mark_corrupt
from streambus_storage import CorruptionError, LSMTree
from streambus_storage.testing import SimulatedWorld
from tests.cluster.calm import ScriptedCluster
from tests.support.clients import ProducerProfile


def test_broker_that_finds_corruption_is_rebuilt_and_in_sync_again() -> None:
    cluster = ScriptedCluster(1)

    async def script() -> None:
        await cluster.ready()
        await cluster.clients.create_topic(replication_factor=3)
        writing = asyncio.create_task(cluster.clients.produce(0, ProducerProfile("all", 50)))
        await asyncio.sleep(1.0)
        host = cluster.hosts.hosts[2]
        host.damaged = True  # the operator will be told to empty this disk
        first = host.process
        node = host.node
        assert node is not None
        error = CorruptionError("/broker/data/000001.wal", 12, "a record is damaged")
        host.process.start(_meet, node, error)
        await cluster.until(lambda: host.process is not first, "the broker gives up")
        assert not host.damaged  # its directory was refused, and emptied
        await cluster.until(lambda: cluster.has_session(2), "it is back")
        await cluster.until(lambda: _in_sync(cluster, 2), "it is in sync")
        cluster.clients.stopping = True
        await writing
        cluster.history.check(await cluster.clients.read_everything())

    cluster.run(script)


def test_corrupt_records_found_by_merges_are_repaired() -> None:
    """The broker kept retrying the merge and stopped accepting records (steady seed 101)."""
    cluster = ScriptedCluster(1)

    async def script() -> None:
        await cluster.ready()
        await cluster.clients.create_topic(replication_factor=3)
        writing = asyncio.create_task(cluster.clients.produce(0, ProducerProfile("all", 50)))
        await asyncio.sleep(1.0)
        host = cluster.hosts.hosts[2]
        assert host.node is not None
        assert host.broker is not None
        first, tree, scrubber = host.process, host.node.store.tree, host.broker.scrubber
        assert scrubber is not None
        tree.flush()
        tables = [path for path in host.disk.files() if "data" in path and path.endswith(".sst")]
        table = max(tables)  # never read, so none of its blocks is cached
        host.disk.flip_bit(table, host.disk.files()[table] // 2)
        tree.put(b"\x00", b"")
        tree.put(b"\xff", b"")  # now there is something to merge it with
        with pytest.raises(CorruptionError):
            tree.compact()
        await cluster.until(
            lambda: scrubber.repaired_count and not scrubber.findings, "it is mended"
        )
        tree.compact()
        assert tree.background_error is None
        assert host.process is first, "it serves all the time"
        await cluster.until(lambda: _in_sync(cluster, 2), "it is in sync")
        cluster.clients.stopping = True
        await writing
        cluster.history.check(await cluster.clients.read_everything())

    cluster.run(script)


async def _meet(node: object, error: CorruptionError) -> None:
    node.storage.record_failure("read", error)  # type: ignore[attr-defined]  # a node of the cluster


def _in_sync(cluster: ScriptedCluster, node_id: int) -> bool:
    node = cluster.hosts.hosts[1].node
    assert node is not None
    return all(node_id in replica.record.in_sync for replica in node.replicas.values())


def test_directory_marked_as_corrupt_is_refused() -> None:
    world = SimulatedWorld(1)
    meta, data = (LSMTree.open(f"/{name}", world.options()) for name in ("meta", "data"))
    load_identity(meta, data, "/", 1, world.random)
    mark_corrupt(meta, "/data/000001.sst at byte 12: a block is damaged")
    with pytest.raises(StoredStateError, match=r"found damaged: .* at byte 12"):
        load_identity(meta, data, "/", 1, world.random)
