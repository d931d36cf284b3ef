"""A broker whose log had lost its end still counted as in sync after a quick restart.

It led, and the sound replicas truncated acknowledged records.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer
from streambus_storage.testing import SimulatedFileSystem
from tests.broker.matrices import diagonal
from tests.support.slices import sliced

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from streambus_broker.controller.records import PartitionRecord

LAST = b"the last acknowledged record"


async def produce(cluster: SimulatedCluster, *values: bytes) -> None:
    async with AsyncProducer(cluster.address, random=cluster.random) as producer:
        for value in values:
            await producer.send("t", value)


async def read_all(cluster: SimulatedCluster) -> list[bytes | None]:
    await produce(cluster, b"end")
    values: list[bytes | None] = []
    async with AsyncConsumer(cluster.address, "t", start="earliest", random=cluster.random) as some:
        async for record in some:
            if record.value == b"end":
                break
            values.append(record.value)
    return values


def partition(cluster: SimulatedCluster, seen_by: int = 1) -> PartitionRecord:
    broker = cluster.machines[seen_by].broker
    assert broker is not None
    return broker.node.state.partition("t", 0)


async def fill(cluster: SimulatedCluster, replication_factor: int) -> PartitionRecord:
    async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
        await admin.create_topic("t", partitions=1, replication_factor=replication_factor)
    await produce(cluster, b"first", LAST)
    return partition(cluster)


def lose_last_record(cluster: SimulatedCluster, broker_id: int, *, rots: bool = False) -> None:
    """Cut the write-ahead log within the last record; or behind it, and flip one of its bits."""
    disk = cluster.machines[broker_id].disk
    [path] = [each for each in disk.files() if each.endswith(".wal") and LAST in disk.content(each)]
    offset = disk.content(path).index(LAST)
    disk.shorten(path, offset + len(LAST) * rots)
    if rots:
        disk.flip_bit(path, offset)


async def start(cluster: SimulatedCluster, brokers: Collection[int]) -> None:
    for each in brokers:
        cluster.start(each)
    await cluster.ready()


@diagonal
@pytest.mark.parametrize("replication_factor", [2, 3])
@pytest.mark.parametrize("all_lose_power", [False, True])
@pytest.mark.parametrize("seed", range(3))
def test_a_leader_that_lost_a_record_copies_it_back(
    seed: int, all_lose_power: bool, replication_factor: int
) -> None:
    cluster = SimulatedCluster(seed)

    async def program() -> None:
        leader = (await fill(cluster, replication_factor)).leader
        down = list(cluster.machines) if all_lose_power else [leader]
        for each in down:
            cluster.kill(each, power_loss=True)
        lose_last_record(cluster, leader, rots=all_lose_power)
        await start(cluster, down)
        assert await read_all(cluster) == [b"first", LAST]
        await asyncio.sleep(3)
        assert len(partition(cluster).in_sync) == replication_factor

    cluster.run(program)


@pytest.mark.parametrize("seed", range(3))
def test_a_follower_that_lost_a_record_does_not_succeed_its_dead_leader(seed: int) -> None:
    cluster = SimulatedCluster(seed)

    async def program() -> None:
        _, successor, third = (await fill(cluster, 3)).replicas
        for each in cluster.machines:
            cluster.kill(each, power_loss=True)
        lose_last_record(cluster, successor)
        cluster.start(successor)
        cluster.start(third)
        assert await read_all(cluster) == [b"first", LAST]

    cluster.run(program)


async def until(holds: Callable[[], bool], step_s: float = 0.05) -> None:
    while not holds():
        await asyncio.sleep(step_s)


def test_a_new_leader_with_an_old_high_watermark_does_not_clear_a_short_log() -> None:
    cluster = SimulatedCluster()

    async def program() -> None:
        short, sound = (await fill(cluster, 2)).replicas
        cluster.kill(short)  # its follower has not heard yet that the last record is committed
        lose_last_record(cluster, short)
        await until(lambda: partition(cluster, sound).leader == sound)
        cluster.start(short)
        machine = cluster.machines[short]
        await until(lambda: bool(machine.broker and machine.broker.node.registration), 0.000_2)
        cluster.kill(sound)
        await until(lambda: partition(cluster, short).leader != sound)
        await start(cluster, [sound])
        assert await read_all(cluster) == [b"first", LAST]

    cluster.run(program)


@pytest.mark.parametrize("seed", range(sliced(ci=1, full=4)))
def test_a_log_that_lost_a_truncation_does_not_lead_though_it_is_longer(seed: int) -> None:
    """One sound replica stays down: the other one must not yield to the longer log."""
    cluster = SimulatedCluster(seed, leader_balance_ms=1000)

    async def program() -> None:
        leader, *others = (await fill(cluster, 3)).replicas
        async with AsyncProducer(cluster.address, acks=1, random=cluster.random) as producer:
            await producer.send("t", b"replicated")
            await asyncio.sleep(0.1)
            for each in others:
                cluster.partition(leader, each)
            for _ in range(3):
                await producer.send("t", b"never committed")
        disk = cluster.machines[leader].disk
        [path] = [each for each in disk.files() if b"never committed" in disk.content(each)]
        size_bytes = len(disk.content(path))
        await until(lambda: partition(cluster, others[0]).leader != leader)
        await produce(cluster, b"committed")
        cluster.heal()
        await until(lambda: partition(cluster, others[0]).leader == leader)
        for each in cluster.machines:
            cluster.kill(each, power_loss=True)
        cluster.machines[leader].disk.shorten(path, size_bytes)
        cluster.start(leader)
        cluster.start(others[0])
        assert await read_all(cluster) == [b"first", LAST, b"replicated", b"committed"]

    cluster.run(program)


def test_a_sound_log_does_not_yield_to_a_longer_one_on_a_failed_disk() -> None:
    cluster = SimulatedCluster()

    async def program() -> None:
        failing, sound = (await fill(cluster, 2)).replicas
        cluster.kill(sound)
        cluster.machines[failing].disk.fail("sync", times=None, path="/broker/data")
        async with AsyncProducer(cluster.address, acks=1, random=cluster.random) as producer:
            await producer.send("t", b"never committed")
        await until(lambda: partition(cluster, failing).leader != failing)
        cluster.start(sound)
        await asyncio.sleep(3)
        assert partition(cluster, sound).leader == -1  # it was killed, and has no proof
        cluster.kill(failing)
        cluster.machines[failing].disk = SimulatedFileSystem()
        await start(cluster, [failing])
        assert await read_all(cluster) == [b"first", LAST]

    cluster.run(program)


def test_a_killed_leader_stays_in_sync_and_is_proven_again() -> None:
    cluster = SimulatedCluster()

    async def program() -> None:
        before = await fill(cluster, 3)
        cluster.kill(before.leader)
        await start(cluster, [before.leader])
        after = partition(cluster, before.leader)
        assert (after.leader, after.in_sync) == (before.replicas[1], before.in_sync)
        await until(lambda: partition(cluster, before.leader).proven == before.in_sync)

    cluster.run(program)
