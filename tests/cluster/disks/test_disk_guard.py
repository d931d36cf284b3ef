"""A nearly full disk or a missing directory rejects records, but other requests still work."""

import asyncio
import shutil
import time
from random import Random

import pytest

from streambus_broker.config import BrokerConfig
from streambus_broker.embedded import EmbeddedBroker
from streambus_broker.partitions.disk_guard import DiskGuard
from streambus_client import Admin, AsyncAdmin, AsyncConsumer, AsyncProducer, Consumer, Producer
from streambus_client.errors import ClientError
from tests.broker.matrices import diagonal
from tests.cluster.calm import ScriptedCluster, fault_free_shape

MIB = 1 << 20


@diagonal
@pytest.mark.parametrize("brokers", [1, 3])
@pytest.mark.parametrize("remedy", ["delete", "retention"])
def test_full_disks_refuse_only_records_until_space_is_freed(brokers, remedy):
    cluster = ScriptedCluster(1, fault_free_shape(voters=brokers))
    hosts, random = cluster.hosts, Random(1)
    for host in hosts.all:
        host.flags = {"disk_free_bytes_min": 4 * MIB, "retention_check_ms": 500}

    async def script():
        await cluster.ready()
        async with (
            AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin,
            AsyncProducer(hosts.bootstrap, delivery_timeout_ms=5000, random=Random(2)) as producer,
        ):
            for name in ("bulk", "orders"):
                await admin.create_topic(name, partitions=1)
            await producer.send("orders", b"first")
            for host in hosts.all:
                host.disk.capacity_bytes = host.disk.used_bytes + 10 * MIB

            async def fill():
                for _ in range(400):
                    await producer.send("bulk", random.randbytes(20_000))

            with pytest.raises(ClientError):
                await fill()
            assert all(host.disk.room_bytes > MIB for host in hosts.all)
            assert any("disk_free_bytes_min" in str(host.broker.health()) for host in hosts.all)
            async with AsyncConsumer(
                hosts.bootstrap, "orders", group="g", start="earliest", random=Random(3)
            ) as consumer:
                assert (await anext(aiter(consumer))).value == b"first"
                await consumer.commit()
            if remedy == "delete":
                await admin.delete_topic("bulk")
            else:
                await admin.alter_topic("bulk", config={"retention_ms": 1})
            await cluster.until(
                lambda: all(host.broker.health().ready for host in hosts.all), "room", 60
            )
            await producer.send("orders", b"second")

    cluster.run(script)


def test_the_refusal_names_the_free_space_at_which_writing_resumes():
    free = iter([999, 1249, 1250])
    guard = DiskGuard("data", 1000, lambda _: (next(free), 10_000))
    guard.check([])
    guard.check([])
    assert "1249 bytes are free, and writing resumes at 1250" in str(guard.problem())
    guard.check([])
    assert guard.problem() is None


def test_the_metadata_spends_its_reserve_when_others_fill_the_disk():
    cluster = ScriptedCluster(1)
    hosts = cluster.hosts

    async def script():
        await cluster.ready()
        async with AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin:
            await admin.create_topic("t", partitions=1)
            await asyncio.sleep(1)
            for host in hosts.all:
                host.disk.capacity_bytes = host.disk.used_bytes
            for number in range(100):
                await admin.alter_topic("t", config={"retention_ms": 1000 + number})
            await admin.delete_topic("t")
        assert all(host.broker.quorum.full is None for host in hosts.all)

    cluster.run(script)


def _replace_by_copy(path):
    shutil.copytree(path, path.with_name("copy"))
    shutil.rmtree(path)
    path.with_name("copy").rename(path)


@pytest.mark.parametrize(
    "harm",
    [
        shutil.rmtree,
        lambda path: shutil.rmtree(path / "meta"),
        lambda path: (path / "data" / "CURRENT").unlink(),
        _replace_by_copy,
    ],
    ids=["directory", "metadata", "one file", "replaced"],
)
def test_a_broker_whose_files_vanish_refuses_records_and_serves_reads(tmp_path, harm):
    path = tmp_path / "broker"
    config = BrokerConfig(data_dir=str(path), listen="127.0.0.1:0", http="off")
    with EmbeddedBroker(config) as running, Admin(running.address) as admin:
        admin.create_topic("t", partitions=1)
        with Producer(running.address) as producer:
            producer.send("t", b"before")
        harm(path)
        deadline_s = time.monotonic() + 30
        while "deleted or replaced" not in str(running.broker.health()):
            assert time.monotonic() < deadline_s
            time.sleep(0.05)
        assert not running.broker.health().ready
        health = admin.cluster_health()
        assert not health.can_write
        assert "directory_vanished" in {each.code for each in health.problems}
        with (
            Producer(running.address, delivery_timeout_ms=300) as producer,
            pytest.raises(ClientError),
        ):
            producer.send("t", b"after")
        with Consumer(running.address, "t", start="earliest") as consumer:
            assert next(iter(consumer)).value == b"before"
        assert running.broker.node.logs["t", 0].next_offset == 1


@pytest.mark.parametrize("expires_first", [False, True])
def test_a_full_disk_purges_expired_records_from_shared_tables(expires_first):
    cluster = ScriptedCluster(1, fault_free_shape(voters=1))
    hosts, random = cluster.hosts, Random(1)
    [host] = hosts.all
    host.flags = {"disk_free_bytes_min": 4 * MIB, "retention_check_ms": 500, "memtable_bytes": MIB}

    async def script():
        await cluster.ready()
        async with (
            AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin,
            AsyncProducer(hosts.bootstrap, random=Random(2)) as producer,
        ):
            for name in "abc":
                await admin.create_topic(name, partitions=1)
            for name in "abc" * 40:
                await producer.send(name, random.randbytes(80_000))
            if expires_first:
                await admin.alter_topic("b", config={"retention_ms": 1})
            await asyncio.sleep(5)
            host.disk.capacity_bytes = host.disk.used_bytes + 3 * MIB
            await asyncio.sleep(5)
            if not expires_first:
                assert not host.broker.health().ready
                await admin.alter_topic("b", config={"retention_ms": 1})
            await cluster.until(lambda: host.broker.health().ready, "room", 30)
            await producer.send("a", b"accepted")

    cluster.run(script)


def test_a_new_leader_reports_the_end_offset_while_its_followers_disks_are_full():
    cluster = ScriptedCluster(1)
    hosts = cluster.hosts
    for host in hosts.all:
        host.flags = {"disk_free_bytes_min": 4 * MIB}

    async def script():
        await cluster.ready()
        async with (
            AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin,
            AsyncProducer(hosts.bootstrap, acks=1, random=Random(2)) as producer,
        ):
            await admin.create_topic("t", partitions=1, config={"min_insync_replicas": 3})
            await producer.send("t", b"committed")
            await asyncio.sleep(1)
            replicas = cluster.controller().node.state.partition("t", 0).replicas
            leader, successor, lagging = (hosts.hosts[each] for each in replicas)
            for host in (lagging, leader, successor):
                host.disk.capacity_bytes = host.disk.used_bytes + MIB
                await cluster.until(
                    lambda host=host: host.node.registration.read_only, "a full disk"
                )
                if host is lagging:
                    await producer.send("t", b"on two replicas")
                await asyncio.sleep(1)
            assert successor.node.logs["t", 0].next_offset == 2
            [partition] = (await admin.describe_topic("t")).partitions
            assert (partition.leader, partition.latest) == (successor.node_id, 1)

    cluster.run(script)
