"""Acknowledged records were lost when a replica was taken from a broker and given back at once.

The broker had old metadata and kept fetching, so it joined the in-sync set and was elected. Only
then did it learn of the first move, and deleted its log. The other replicas truncated theirs.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from random import Random

from streambus_client import AsyncAdmin, AsyncProducer, TopicPartition
from tests.cluster.calm import ScriptedCluster, fault_free_shape
from tests.cluster.hosts import PORT


def test_replica_is_in_sync_only_after_it_sees_both_moves() -> None:
    cluster = ScriptedCluster(3, replace(fault_free_shape(), session_ms=3000))
    network, where = cluster.simulation.network, TopicPartition("t", 0)

    async def script() -> None:
        await cluster.ready()
        controller = cluster.controller()
        leader, late = (host for host in cluster.hosts.all if host is not controller)
        assert controller.node is not None
        assert late.node is not None
        address, topics = f"{controller.name}:{PORT}", controller.node.state.topics

        async def settles(*replicas: int) -> None:
            await cluster.until(lambda: topics["t"].partitions[0].replicas == replicas, "the move")

        async with (
            AsyncAdmin(address, random=Random(1)) as admin,
            AsyncProducer(address, acks="all", random=Random(2)) as producer,
        ):
            await admin.create_topic("t", partitions=1)
            for replicas in ((leader.node_id,), (leader.node_id, controller.node_id, late.node_id)):
                await admin.reassign({where: replicas})
                await settles(*replicas)
            await producer.send("t", b"acknowledged")
            await cluster.until(lambda: len(topics["t"].partitions[0].in_sync) == 3, "in sync")
            await asyncio.sleep(0.2)

            network.block(controller.name, late.name)
            await admin.reassign({where: (leader.node_id, controller.node_id)})
            await admin.reassign({where: (late.node_id, controller.node_id)})
            await producer.send("t", b"acknowledged")
            await asyncio.sleep(1.0)
            network.heal()
            await settles(late.node_id, controller.node_id)
            await asyncio.sleep(1.0)
        assert late.node.logs["t", 0].next_offset == 2

    cluster.run(script)
