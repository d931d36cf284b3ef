"""A disk that fills up, on the simulated file system: retriable refusals, reads, and recovery."""

from __future__ import annotations

import asyncio
import errno
from dataclasses import replace
from random import Random

import pytest

from streambus_broker.broker import Broker
from streambus_broker.config import BrokerConfig
from streambus_broker.environment import Environment
from streambus_broker.testing import SimulatedCluster, Simulation
from streambus_broker.testing.machine import Machine
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer
from streambus_client.errors import BrokerUnavailableError, ClientError
from streambus_storage.testing import SimulatedClock, SimulatedFileSystem, SimulatedScheduler

HOST = "10.0.0.1"
ADDRESS = f"{HOST}:9092"


class World:
    """A broker on a simulated disk; `broker` is there once it serves."""

    def __init__(self) -> None:
        self.simulation = Simulation(1)
        self.disk = SimulatedFileSystem()
        self.broker: Broker

    async def serve(self) -> None:
        loop = self.simulation.loop

        def scheduler() -> SimulatedScheduler:
            return SimulatedScheduler(
                1, clock=SimulatedClock(), defer=lambda run: loop.call_later(0.001, run)
            )

        doors = Environment(self.simulation.wall_clock_ms, Random(1), self.disk, scheduler)
        config = BrokerConfig(data_dir="/b", listen=ADDRESS, http="off", insecure=True)
        async with Broker(config, doors=doors) as self.broker:
            async with AsyncAdmin(ADDRESS) as admin:
                await admin.create_topic("t", partitions=1)
            await asyncio.sleep(1e9)

    def start(self) -> None:
        self.simulation.process("broker", HOST).start(self.serve)

    async def values(self) -> list[bytes | None]:
        async with AsyncConsumer(ADDRESS, "t", start="earliest") as consumer:
            found = []
            while records := await consumer.poll(timeout=1):
                found += [record.value for record in records]
            return found


def test_a_full_disk_refuses_retriably_serves_reads_and_resumes_by_itself() -> None:
    world = World()

    async def clients() -> None:
        async with AsyncProducer(ADDRESS, acks="all", retries_max=0) as producer:
            await producer.send("t", b"before")
            world.disk.capacity_bytes = world.disk.used_bytes + 100
            with pytest.raises(BrokerUnavailableError) as caught:
                for _ in range(10):
                    await producer.send("t", b"x" * 1_000)
            assert caught.value.retriable
            assert world.broker.health().ready is False
            assert "storage" in str(world.broker.health())
            assert await world.values() == [b"before"]
            world.disk.capacity_bytes = None
            await producer.send("t", b"after")
            async with asyncio.timeout(5):  # until a trial has shown that there is room
                while not world.broker.health().ready:
                    await asyncio.sleep(0.1)
        async with AsyncProducer(ADDRESS, acks="all") as patient:
            world.disk.capacity_bytes = world.disk.used_bytes + 100
            loop = asyncio.get_running_loop()
            loop.call_later(5, setattr, world.disk, "capacity_bytes", None)
            await patient.send("t", b"x" * 1_000)  # retried until there is room
        assert await world.values() == [b"before", b"after", b"x" * 1_000]

    async def main() -> None:
        world.start()
        await asyncio.sleep(1)
        await world.simulation.process("clients", "10.0.0.2").start(clients)

    world.simulation.run(main, limit_s=600)


def test_nothing_is_acknowledged_after_a_failed_sync() -> None:
    world = World()

    async def clients() -> None:
        async with AsyncProducer(ADDRESS, acks="all", retries_max=0) as producer:
            await producer.send("t", b"before")
            world.disk.fail("sync", error=errno.EIO, path="/b/data")
            with pytest.raises(ClientError):
                await producer.send("t", b"not durable")
            for _ in range(3):  # the disk works again, but may have lost data
                with pytest.raises(ClientError):
                    await producer.send("t", b"refused")
        health = world.broker.health()
        assert health.ready is False
        assert "restart the broker" in str(health)

    async def main() -> None:
        world.start()
        await asyncio.sleep(1)
        await world.simulation.process("clients", "10.0.0.2").start(clients)

    world.simulation.run(main, limit_s=600)


async def start_host(cluster, node_ids):
    """Start brokers as a supervisor does; return their machines."""
    simulation = cluster.simulation
    machines = {e: Machine(simulation, n, cluster.bucket) for n, e in enumerate(node_ids, 1)}
    addresses = {node_id: f"{each.name}:9092" for node_id, each in machines.items()}

    async def serve(node_id, machine):
        config = BrokerConfig(
            data_dir="/b", listen=addresses[node_id], http="off", insecure=True, node_id=node_id,
            host_id="a", join=ADDRESS if node_id > 1 else "",
        )  # fmt: skip
        doors = machine.doors(Random(node_id), 0.002)
        if len(machines) > 1:
            doors = replace(doors, call_supervisor=pytest.fail)  # only HTTP requests call it
        async with Broker(config, doors=doors) as machine.broker:
            machine.broker.node.siblings.set_addresses(addresses)
            await asyncio.sleep(1e9)

    for node_id, machine in machines.items():
        machine.begin(f"broker-{node_id}").start(serve, node_id, machine)
        await asyncio.sleep(5)
    return machines


@pytest.mark.parametrize("node_ids", [[1], [1, 1000101]])
def test_the_only_host_serves_reads_after_a_failed_sync(node_ids):
    cluster = SimulatedCluster(1, brokers=1)

    async def clients(machines):
        async with (
            AsyncAdmin(ADDRESS, random=Random(1)) as admin,
            AsyncProducer(ADDRESS, acks="all", retries_max=8, random=Random(2)) as producer,
        ):
            await admin.create_topic("t", partitions=2)
            assert {e.leader for e in (await admin.describe_topic("t")).partitions} == {*node_ids}
            for partition in (0, 1):
                await producer.send("t", b"before", partition=partition)
            for each in machines.values():
                each.disk.fail("sync", error=errno.EIO, path="/b/data")
            for partition in (0, 1, 0, 1):
                with pytest.raises(ClientError):
                    await producer.send("t", b"not durable", partition=partition)
                await asyncio.sleep(5)
            async with AsyncConsumer(ADDRESS, "t", start="earliest", random=Random(3)) as consumer:
                found = [each.value for _ in range(3) for each in await consumer.poll(timeout=2)]
            assert found.count(b"before") == 2
            health = await admin.cluster_health()
            assert not health.can_write
            assert "storage_failed" in {each.code for each in health.problems}

    async def main():
        await cluster.process("clients").start(clients, await start_host(cluster, node_ids))

    cluster.simulation.run(main, limit_s=600)


def test_a_new_leadership_does_not_commit_the_only_replicas_unsynced_records():
    cluster = SimulatedCluster(1, brokers=1)

    async def write():
        async with (
            AsyncAdmin(ADDRESS, random=Random(1)) as admin,
            AsyncProducer(ADDRESS, acks=1, random=Random(2)) as producer,
        ):
            await admin.create_topic("t", partitions=1)
            await producer.send("t", b"unsynced")

    async def main():
        node = (await start_host(cluster, [1]))[1].broker.node
        await cluster.simulation.process("clients", "10.0.0.9").start(write)
        [replica] = [each for each in node.replicas.values() if each.topic == "t"]
        assert (replica.stored.durable, replica.stored.log.high_watermark) == (0, 1)
        leader = replica.become_leader(1, min_in_sync=1, lag_s_max=1, now_s=0)
        assert leader.high_watermark == 0, "a retry would be acknowledged at once"
        assert leader.record_sync(1) == 1

    cluster.simulation.run(main, limit_s=600)
