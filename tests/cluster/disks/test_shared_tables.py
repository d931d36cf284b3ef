"""Deleting and repairing partitions that share their table files."""

import asyncio
import random
from dataclasses import replace

from streambus_client import AsyncAdmin, AsyncProducer
from streambus_storage import CorruptionError
from tests.cluster.calm import ScriptedCluster, fault_free_shape

# A scrub flushes the memtable, which could split records that have to share a table.
SHAPE = replace(fault_free_shape(), scrub_interval_ms=600_000)


async def fill(cluster, partitions, flushes):
    """Write a record to each partition before each flush of broker 2; return that host."""
    await cluster.ready()
    host = cluster.hosts.hosts[2]
    async with AsyncAdmin(cluster.hosts.bootstrap) as admin:
        await admin.create_topic("t", partitions=partitions, replication_factor=3)
    async with AsyncProducer(cluster.hosts.bootstrap) as producer:
        for turn in range(flushes):
            value, now_ms = b"personal %d" % turn, host.node.clock_ms()
            await asyncio.gather(
                *(
                    producer.send("t", value, partition=p, timestamp_ms=now_ms)
                    for p in range(partitions)
                )
            )
            host.node.store.tree.flush()
    return host


def files_with(host, text):
    files = host.disk.files().items()
    return [path for path, size in files if text in host.disk.open_read(path).read(0, size)]


def test_deleted_topic_leaves_the_disk_although_its_deletes_stall_writes():
    cluster = ScriptedCluster(1, SHAPE)

    async def script():
        host = await fill(cluster, 30, 1)
        await asyncio.sleep(6)  # past the removal that follows each start
        assert files_with(host, b"personal")
        async with AsyncAdmin(cluster.hosts.bootstrap) as admin:
            await admin.delete_topic("t")
        await cluster.until(lambda: not files_with(host, b"personal"), "purged", step_s=0.5)

    cluster.run(script)


def test_unreadable_shared_table_is_repaired_without_touching_the_others():
    cluster = ScriptedCluster(1, SHAPE)

    async def script():
        host = await fill(cluster, 4, 3)
        tree, scrubber = host.node.store.tree, host.broker.scrubber
        records = dict(tree.scan((1).to_bytes(8)))
        others = files_with(host, b"personal 0") + files_with(host, b"personal 2")
        [table] = files_with(host, b"personal 1")
        host.disk.flip_bit(table, host.disk.files()[table] - 1)
        assert scrubber.report_corruption(
            CorruptionError(table, 0, "the table's footer is damaged")
        )
        await cluster.until(
            lambda: scrubber.repaired_count and table not in host.disk.files(), "repaired"
        )
        assert dict(tree.scan((1).to_bytes(8))) == records
        assert set(others) <= set(host.disk.files())

    cluster.run(script)


def test_deleted_topics_own_files_go_at_once_and_shared_ones_on_request():
    cluster = ScriptedCluster(1, SHAPE)

    async def script():
        await cluster.ready()
        await asyncio.sleep(6)  # past the removal that follows each start
        hosts, sizes = cluster.hosts.hosts, {"kept": 900, "shared": 200, "own": 200}
        async with (
            AsyncAdmin(cluster.hosts.bootstrap) as admin,
            AsyncProducer(cluster.hosts.bootstrap) as producer,
        ):
            for name, size in sizes.items():
                settings = {"retention_ms": -1} if name == "own" else {}
                await admin.create_topic(name, partitions=1, replication_factor=3, config=settings)
                value = f"<{name}>".encode() + random.Random(size).randbytes(size)
                await producer.send(name, value, timestamp_ms=hosts[1].node.clock_ms())
            for host in hosts.values():
                host.node.store.tree.flush()
            await admin.delete_topic("shared")
            await admin.delete_topic("own")
            await asyncio.sleep(10)
            for node_id, host in hosts.items():
                assert not files_with(host, b"<own>")
                assert files_with(host, b"<shared>")
                assert host.node.store.tree.stats().reclaimable_bytes > 200
                await admin.alter_member(node_id, "purge")
                await asyncio.sleep(1)
                assert not files_with(host, b"<shared>")
                assert files_with(host, b"<kept>")

    cluster.run(script)
