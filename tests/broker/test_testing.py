"""The public simulated cluster: a user's program, its bug, and the seed that reproduces it."""

from __future__ import annotations

import asyncio
from typing import Literal

import pytest

from streambus_broker.quorum.metadata import TICK_S
from streambus_broker.testing import SimulatedCluster, first_failing_seed
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer


def transfer(seed: int, *, acks: Literal[1, "all"]) -> str:
    """A program that counts acknowledged records; returns the trace's checksum."""
    cluster = SimulatedCluster(seed)

    async def program() -> None:
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("orders", partitions=1, replication_factor=3)
            leader = (await admin.describe_topic("orders")).partitions[0].leader
        async with AsyncProducer(cluster.address, acks=acks, random=cluster.random) as producer:
            stored = 0
            for number in range(40):
                await producer.send("orders", b"%d" % number)
                stored += 1
                if number == 20:
                    cluster.kill(leader, power_loss=True)
        async with AsyncConsumer(
            cluster.address, "orders", start="earliest", random=cluster.random
        ) as consumer:
            found = set()
            while records := await consumer.poll(timeout=5):
                found |= {record.value for record in records}
        assert len(found) == stored, f"{stored - len(found)} records are lost"

    cluster.run(program)
    return cluster.simulation.digest


def test_seed_reveals_data_loss_with_weak_acks() -> None:
    found = first_failing_seed(lambda seed: transfer(seed, acks=1), range(30))
    assert found is not None
    seed, error = found
    assert "are lost" in str(error)
    with pytest.raises(AssertionError, match="are lost"):
        transfer(seed, acks=1)
    assert first_failing_seed(lambda seed: transfer(seed, acks="all"), range(5)) is None


def test_the_same_seed_gives_the_same_run() -> None:
    assert transfer(3, acks="all") == transfer(3, acks="all") != transfer(4, acks="all")


def test_random_faults_lose_nothing() -> None:
    cluster = SimulatedCluster(5)

    async def program() -> None:
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("t", partitions=1, replication_factor=3)
        async with AsyncProducer(cluster.address, random=cluster.random) as producer:
            for number in range(5):
                await producer.send("t", b"%d" % number)
                await cluster.trouble(1.0)
        async with AsyncConsumer(
            cluster.address, "t", start="earliest", random=cluster.random
        ) as consumer:
            values = []  # a new leader shows the latest records once its followers have fetched
            while records := await consumer.poll(timeout=20):
                values += [record.value for record in records]
        assert values == [b"%d" % number for number in range(5)]

    cluster.run(program)
    assert sum(cluster.simulation.counts.values()) >= 5


def test_a_lone_broker_serves_before_the_first_tick_of_its_quorum() -> None:
    cluster = SimulatedCluster(1, brokers=1)

    async def program() -> float:
        return cluster.now_s

    assert cluster.run(program) < TICK_S


@pytest.mark.parametrize(("brokers", "steps_per_s_max"), [(1, 50), (3, 400)])
def test_idle_brokers_sleep(brokers: int, steps_per_s_max: int) -> None:
    """Without rest it were 143 callbacks a second, and 587."""
    cluster = SimulatedCluster(1, brokers=brokers)
    loop = cluster.simulation.loop

    async def program() -> int:
        await asyncio.sleep(5)
        before = loop.steps
        await asyncio.sleep(10)
        return loop.steps - before

    assert cluster.run(program) / 10 <= steps_per_s_max
