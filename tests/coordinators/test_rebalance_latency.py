"""The time that a partition waits for its next consumer, in virtual time.

Records are written every 50 ms, so that a wait cannot be measured more closely.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import pairwise
from random import Random
from typing import TYPE_CHECKING

import anyio
import pytest

from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer
from streambus_client.errors import ClientError
from streambus_protocol import COORDINATION_TOPIC, coordination_partition

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from streambus_broker.testing import SimulatedProcess

PARTITIONS = 4
EVERY_S = 0.05


class WorkerGroup:
    """Two workers on a cluster of three, records that keep coming, and when each was handled."""

    def __init__(self, seed: int) -> None:
        self.cluster = SimulatedCluster(brokers=3, seed=seed)
        self.workers: list[SimulatedProcess] = []
        self.admin: AsyncAdmin
        self._handled: dict[int, list[float]] = {number: [] for number in range(PARTITIONS)}

    def run(self, trouble: Callable[[WorkerGroup], Awaitable[None]], after_s: float) -> float:
        """Inject a fault and return the longest time that any partition then waited."""
        longest_s = 0.0

        async def program() -> None:
            nonlocal longest_s
            cluster = self.cluster
            async with (
                AsyncAdmin(cluster.address, random=cluster.random) as self.admin,
                AsyncProducer(cluster.address, random=cluster.random) as producer,
                anyio.create_task_group() as tasks,
            ):
                await self.admin.create_topic("t", partitions=PARTITIONS, replication_factor=3)
                for number in range(PARTITIONS):
                    tasks.start_soon(self._write, producer, number)
                self.hire()
                self.hire()
                await anyio.sleep(5)
                began_s = cluster.now_s
                await trouble(self)
                await anyio.sleep(after_s)
                longest_s = self._longest_wait_s(began_s, cluster.now_s)
                tasks.cancel_scope.cancel()

        self.cluster.run(program)
        return longest_s

    def hire(self) -> None:
        """Start a worker, on a machine of its own."""
        number = len(self.workers) + 1
        process = self.cluster.process(f"worker-{number}", f"10.0.1.{number}")
        self.workers.append(process)
        process.start(self._work, Random(number))

    async def _work(self, random: Random) -> None:
        address = self.cluster.address
        async with AsyncConsumer(address, "t", group="g", start="latest", random=random) as reader:
            while True:
                for record in await reader.poll():
                    self._handled[record.partition].append(self.cluster.now_s)

    async def _write(self, producer: AsyncProducer, partition: int) -> None:
        while True:
            with suppress(ClientError):
                await producer.send("t", b"x", partition=partition)
            await asyncio.sleep(EVERY_S)

    def _longest_wait_s(self, since_s: float, until_s: float) -> float:
        times = [
            [since_s, *(at for at in each if at > since_s), until_s]
            for each in self._handled.values()
        ]
        return max(later - earlier for each in times for earlier, later in pairwise(each))


async def a_member_joins(worker_group: WorkerGroup) -> None:
    worker_group.hire()


async def a_member_is_killed(worker_group: WorkerGroup) -> None:
    worker_group.workers[0].kill()


async def a_member_is_paused(worker_group: WorkerGroup) -> None:
    worker_group.workers[0].pause()
    await anyio.sleep(13)
    worker_group.workers[0].resume()


async def the_coordinator_is_killed(worker_group: WorkerGroup) -> None:
    topic = await worker_group.admin.describe_topic(COORDINATION_TOPIC)
    worker_group.cluster.kill(topic.partitions[coordination_partition("g")].leader)


async def all_brokers_are_restarted(worker_group: WorkerGroup) -> None:
    for node in (1, 2, 3):
        worker_group.cluster.kill(node)
        await anyio.sleep(1)
        worker_group.cluster.start(node)
        await worker_group.cluster.ready()
        await anyio.sleep(2)


@pytest.mark.parametrize(
    ("trouble", "after_s", "limit_s"),
    [
        (a_member_joins, 2, 0.2),
        (a_member_is_killed, 3, 2.0),
        (a_member_is_paused, 1, 12.0),
        (the_coordinator_is_killed, 3, 1.0),
        (all_brokers_are_restarted, 2, 1.0),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_partitions_get_their_next_reader_promptly(
    trouble: Callable[[WorkerGroup], Awaitable[None]], after_s: float, limit_s: float
) -> None:
    waited_s = WorkerGroup(seed=1).run(trouble, after_s)
    print(f"{trouble.__name__}: a partition waited for {waited_s:.2f} s")
    assert EVERY_S / 2 < waited_s <= limit_s
