"""A transaction hung for good because one broker had its lease, and old metadata.

That broker answered from memory in a role that had moved to another one. As a coordinator it
admitted a batch of an aborted transaction. As a leader it confirmed a marker, as nothing was open.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING

import pytest

from streambus_client import AsyncAdmin, AsyncProducer, TopicPartition
from streambus_client.errors import TransactionAbortedError
from streambus_protocol import COORDINATION_PARTITIONS, COORDINATION_TOPIC, transaction_coordinator
from tests.cluster.calm import CalmCluster, calm
from tests.cluster.hosts import PORT

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from streambus_broker.partitions.node import Node
    from tests.cluster.hosts import Host

FULL = bytes(300)
"""A record that fills its batch, which leaves at once."""


def node_of(host: Host) -> Node:
    assert host.node is not None
    return host.node


class Scene:
    """The broker `old` leads every partition, and `new` follows it."""

    def __init__(self, cluster: CalmCluster) -> None:
        self.cluster = cluster
        self.controller = cluster.controller()
        self.old, self.new = (host for host in cluster.hosts.all if host is not self.controller)
        address = f"{self.controller.name}:{PORT}"
        self.admin = AsyncAdmin(address, random=Random(1))
        self.producer = AsyncProducer(address, batch_bytes_max=200, random=Random(2))

    async def arrange(self) -> None:
        await self.admin.create_topic("t", partitions=2)
        await self.admin.reset_group("first", {})  # has the coordination log made
        for topic, count in (("t", 2), (COORDINATION_TOPIC, COORDINATION_PARTITIONS)):
            await self.move(topic, range(count), self.old)
            await self.move(topic, range(count), self.old, self.new)
        await asyncio.sleep(0.5)

    async def move(self, topic: str, numbers: Iterable[int], *hosts: Host) -> None:
        replicas = tuple(host.node_id for host in hosts)
        moves = {TopicPartition(topic, number): replicas for number in numbers}
        topics = node_of(self.new).state.topics
        await self.admin.reassign(moves)
        await self.cluster.until(
            lambda: all(topics[topic].partitions[each[1]].replicas == replicas for each in moves),
            "the move",
        )

    async def move_unnoticed(self, topic: str, number: int) -> None:
        """Give a partition to `new` alone; `old` hears of it a second later."""
        network = self.cluster.simulation.network
        network.block(self.controller.name, self.old.name)
        await self.move(topic, [number], self.new)
        asyncio.get_running_loop().call_later(1.0, network.heal)

    async def ends_in(self, host: Host, partition: int) -> None:
        """Wait until a partition holds no open transaction."""
        log = node_of(host).logs["t", partition]
        await self.cluster.until(lambda: not log.transactions.open, "the marker", within_s=10.0)


def play(script: Callable[[Scene], Awaitable[None]]) -> None:
    cluster = CalmCluster(3, replace(calm(), session_ms=3000))

    async def whole() -> None:
        await cluster.ready()
        scene = Scene(cluster)
        async with scene.admin, scene.producer:
            await scene.arrange()
            await script(scene)

    cluster.run(whole)


def test_a_deposed_coordinator_admits_a_batch() -> None:
    async def script(scene: Scene) -> None:
        logs = node_of(scene.old).logs
        for _ in range(3):  # the next one is reserved: its partitions are enlisted without a write
            async with scene.producer.transaction() as transaction:
                await transaction.send("t", FULL, partition=0)
                await transaction.send("t", FULL, partition=1)
        with pytest.raises(TransactionAbortedError):
            async with scene.producer.transaction() as transaction:
                await transaction.send("t", FULL, partition=0)
                await asyncio.sleep(0.6)  # the coordinator notes the earlier markers
                [number] = logs["t", 0].transactions.open
                await scene.move_unnoticed(COORDINATION_TOPIC, transaction_coordinator(number))
                async with AsyncAdmin(f"{scene.new.name}:{PORT}", random=Random(3)) as operator:
                    await operator.abort_transaction(number)
                await asyncio.sleep(0.1)
                await transaction.send("t", FULL, partition=1)
                await scene.cluster.until(lambda: logs["t", 1].transactions.open, "the batch")
        await scene.ends_in(scene.old, 1)

    play(script)


def test_a_deposed_leader_is_sent_the_marker() -> None:
    async def script(scene: Scene) -> None:
        await scene.move_unnoticed("t", 0)
        async with scene.producer.transaction() as transaction:
            await transaction.send("t", FULL, partition=0)
        await scene.ends_in(scene.new, 0)

    play(script)
