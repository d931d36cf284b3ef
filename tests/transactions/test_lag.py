"""Transaction markers take offsets, but are no part of a group's lag."""

import asyncio

import pytest

from streambus_broker.http.metrics.groups import group_metrics
from streambus_broker.log.producer_snapshots import store_mark
from streambus_broker.network.steps import run_to_completion
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncProducer, TopicPartition
from tests.support.slices import full_only


@pytest.mark.parametrize("restart", [pytest.param(False, marks=full_only), True])
def test_clients_and_metrics_count_only_records(restart):
    cluster = SimulatedCluster(1)
    partitions = [TopicPartition("t", number) for number in range(3)]  # two are remote
    lags = {0: 5, 3: 3, 8: 1, 9: 0}  # by offset; markers have the odd ones

    async def program():
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("t", partitions=3, replication_factor=1)
            async with AsyncProducer(cluster.address, random=cluster.random) as producer:
                for _ in range(5):
                    async with producer.transaction() as transaction:
                        for each in partitions:
                            await transaction.send("t", b"v", partition=each.partition)
                    await asyncio.sleep(3)
            for offset in lags:
                await admin.reset_group(str(offset), dict.fromkeys(partitions, offset))
            for node_id in cluster.machines if restart else ():
                node = cluster.machines[node_id].broker.node
                for log in node.logs.values():
                    store_mark(node.store.tree, log)  # so the start replays no batch
                cluster.kill(node_id)
                cluster.start(node_id)
                await asyncio.sleep(5)
            for offset, lag in lags.items():
                group = await admin.describe_group(str(offset))
                assert [each.lag for each in group.partitions] == [lag] * 3
            await asyncio.sleep(25)
            assert {
                int(sample.labels["consumergroup"]): sample.value / 3
                for machine in cluster.machines.values()
                for family in run_to_completion(group_metrics(machine.broker))
                for sample in family.samples
                if sample.name == "kafka_consumergroup_lag_sum"
            } == lags

    cluster.run(program)
