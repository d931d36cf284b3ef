"""A transaction hung permanently because one broker had a valid lease but stale metadata.

That broker answered from memory in a role that had moved to another one. As a coordinator it
admitted a batch of an aborted transaction. As a leader it confirmed a marker, as nothing was open.
Brokers' ids do not tell such roles apart where a partition moves away and back: epochs do.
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
from tests.cluster.calm import CLIENTS, ScriptedCluster, fault_free_shape
from tests.cluster.hosts import PORT

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from streambus_broker.partitions.node import Node
    from tests.cluster.hosts import Host

FULL = bytes(300)
"""A record that fills its batch, which leaves at once."""
MOVED = COORDINATION_PARTITIONS - 1
"""One partition of the coordination log stays. Otherwise the controller adds replicas to all."""


def node_of(host: Host) -> Node:
    assert host.node is not None
    return host.node


class Scene:
    """The broker `old` leads every partition, and `new` follows it. `others` hold nothing."""

    def __init__(self, cluster: ScriptedCluster) -> None:
        self.cluster = cluster
        self.controller = cluster.controller()
        self.old, self.new, *self.others = (
            host for host in cluster.hosts.all if host is not self.controller
        )
        self.network = cluster.simulation.network
        address = f"{self.controller.name}:{PORT}"
        self.admin = AsyncAdmin(address, random=Random(1))
        self.producer = AsyncProducer(address, batch_bytes_max=200, random=Random(2))

    async def arrange(self) -> None:
        await self.admin.create_topic("t", partitions=2)
        await self.admin.reset_group("first", {})  # has the coordination log made
        for topic, count in (("t", 2), (COORDINATION_TOPIC, MOVED)):
            await self.move(topic, range(count), self.old)
            await self.move(topic, range(count), self.old, self.new)
        await asyncio.sleep(0.5)

    async def move(self, topic: str, numbers: Iterable[int], *hosts: Host) -> None:
        replicas = tuple(host.node_id for host in hosts)
        moves = {TopicPartition(topic, number): replicas for number in numbers}
        topics = node_of(self.controller).state.topics
        await self.admin.reassign(moves)
        await self.cluster.until(
            lambda: all(topics[topic].partitions[each[1]].replicas == replicas for each in moves),
            "the move",
        )

    async def move_unnoticed(self, topic: str, number: int) -> None:
        """Give a partition to `new` alone; `old` hears of it a second later."""
        self.network.block(self.controller.name, self.old.name)
        await self.move(topic, [number], self.new)
        await self.hears(self.new, topic, number, self.new)
        asyncio.get_running_loop().call_later(1.0, self.network.heal)

    async def hears(self, host: Host, topic: str, number: int, leader: Host) -> None:
        """Wait until a broker's metadata names this leader."""
        topics = node_of(host).state.topics
        await self.cluster.until(
            lambda: topics[topic].partitions[number].leader == leader.node_id, "the election"
        )

    async def elect(self, topic: str, number: int, leader: Host, follower: Host) -> None:
        await self.move(topic, [number], leader, follower)
        await self.admin.elect_leaders()
        await self.hears(leader, topic, number, leader)

    async def there_and_back(self, topic: str, number: int, late: Host) -> None:
        """Give a partition to `new`, and unnoticed back to `old`. `late` knows of neither yet."""
        self.network.slow(self.controller.name, late.name, 0.8)
        await self.elect(topic, number, self.new, self.old)
        await asyncio.sleep(0.35)  # `old` follows
        self.network.block(self.controller.name, self.new.name)
        await self.move(topic, [number], self.old)
        await self.hears(self.old, topic, number, self.old)

    async def stop_halfway(self, topic: str, number: int, late: Host) -> None:
        """Let `late` hear of the first move, and of the second one half a second later."""
        await self.hears(late, topic, number, self.new)
        self.network.block(self.controller.name, late.name)
        asyncio.get_running_loop().call_later(0.5, self.network.heal)

    async def abort(self, number: int, coordinator: Host) -> None:
        async with AsyncAdmin(f"{coordinator.name}:{PORT}", random=Random(3)) as operator:
            await operator.abort_transaction(number)

    async def reserve(self) -> None:
        """Have the next transaction reserved: its partitions are enlisted without a write."""
        for _ in range(3):
            async with self.producer.transaction() as transaction:
                await transaction.send("t", FULL, partition=0)
                await transaction.send("t", FULL, partition=1)

    async def ends_in(self, host: Host, partition: int) -> None:
        """Wait until a partition holds no open transaction."""
        log = node_of(host).logs["t", partition]
        await self.cluster.until(lambda: not log.transactions.open, "the marker", within_s=10.0)


def play(script: Callable[[Scene], Awaitable[None]], brokers: int = 3) -> None:
    cluster = ScriptedCluster(3, replace(fault_free_shape(brokers), session_ms=3000))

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
        await scene.reserve()
        with pytest.raises(TransactionAbortedError):
            async with scene.producer.transaction() as transaction:
                await transaction.send("t", FULL, partition=0)
                await asyncio.sleep(0.6)  # the coordinator notes the earlier markers
                [number] = logs["t", 0].transactions.open
                await scene.move_unnoticed(COORDINATION_TOPIC, transaction_coordinator(number))
                await scene.abort(number, scene.new)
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


def test_a_coordinator_moves_away_and_back() -> None:
    """The leader takes the marker from `old`, then hears of `new`, which admits a batch."""

    async def script(scene: Scene) -> None:
        late = scene.others[0]
        await scene.move("t", range(2), late)
        await scene.hears(late, "t", 1, late)
        logs = node_of(late).logs
        await scene.reserve()
        with pytest.raises(TransactionAbortedError):
            async with scene.producer.transaction() as transaction:
                await transaction.send("t", FULL, partition=0)
                await asyncio.sleep(0.6)  # the coordinator notes the earlier markers
                [number] = logs["t", 0].transactions.open
                where = COORDINATION_TOPIC, transaction_coordinator(number)
                await scene.there_and_back(*where, late)
                await scene.abort(number, scene.old)
                await scene.stop_halfway(*where, late)
                await transaction.send("t", FULL, partition=1)
                await scene.cluster.until(lambda: logs["t", 1].transactions.open, "the batch")
        await scene.ends_in(late, 1)

    play(script, brokers=5)


def test_a_leader_moves_away_and_back() -> None:
    """The coordinator admits a batch at `old`, then hears of `new`, which confirms the marker."""

    async def script(scene: Scene) -> None:
        late = scene.others[0]
        await scene.move(COORDINATION_TOPIC, range(MOVED), late)
        await asyncio.sleep(0.5)
        async with scene.producer.transaction() as transaction:
            await transaction.send("t", FULL, partition=1)  # the producer learns the leaders
            await scene.there_and_back("t", 0, late)
            await transaction.send("t", FULL, partition=0)
            await scene.stop_halfway("t", 0, late)
        await scene.ends_in(scene.old, 0)

    play(script, brokers=5)


def test_a_leader_returns_with_a_batch_that_its_successor_never_had() -> None:
    """`new` finds nothing open and confirms the marker, before `old` has truncated its log."""

    async def script(scene: Scene) -> None:
        await scene.move(COORDINATION_TOPIC, range(MOVED), scene.controller)
        log = node_of(scene.old).logs["t", 0]
        with pytest.raises(TransactionAbortedError):
            async with scene.producer.transaction() as transaction:
                scene.network.partition(scene.old.name, scene.new.name)
                await transaction.send("t", FULL, partition=0)
                await scene.cluster.until(lambda: log.transactions.open, "the batch")
                [number] = log.transactions.open
                scene.network.block(CLIENTS, scene.new.name)  # the batch is not sent again
                await scene.elect("t", 0, scene.new, scene.old)
                await scene.abort(number, scene.controller)
                await asyncio.sleep(0.1)
                await scene.elect("t", 0, scene.old, scene.new)
                scene.network.heal()
        await scene.ends_in(scene.old, 0)

    play(script)
