"""Replicas of a large topic are opened in slices, and removed by range."""

import asyncio

from streambus_broker.controller.commands import CreateTopic, DeleteTopic
from streambus_broker.partitions.backlog import SLICE_PARTITIONS
from streambus_broker.partitions.replica_log import stored_partitions
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncProducer

COUNT = SLICE_PARTITIONS + 10


def test_a_large_topic_is_replicated_and_deleted_without_its_neighbours():
    cluster = SimulatedCluster(1)

    async def program():
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(cluster.address, random=cluster.random) as producer,
        ):
            for name, count in (("before", 1), ("wide", COUNT), ("after", 1)):
                await admin.create_topic(name, partitions=count)
                for number in (count - 1, 0):
                    await producer.send(name, b"record", partition=number)
            await admin.delete_topic("wide")
            await asyncio.sleep(1)
        for node in (each.broker.node for each in cluster.machines.values()):
            kept = {node.logs[name, 0].partition_id for name in ("before", "after")}
            assert set(node.store.partition_ids()) == kept
            assert not any(min(kept) < each < max(kept) for each in stored_partitions(node.store))

    cluster.run(program)


def test_a_topic_that_is_deleted_while_it_opens_leaves_no_replica():
    cluster = SimulatedCluster(1, brokers=1)

    async def program():
        broker, topic_id = cluster.machines[1].broker, b"i" * 16
        await asyncio.gather(
            broker.quorum.propose(CreateTopic("wide", topic_id, 4 * COUNT, 1, {}, 10_000)),
            broker.quorum.propose(DeleteTopic("wide", topic_id)),
        )
        await asyncio.sleep(1)
        assert not broker.node.replicas

    cluster.run(program)
