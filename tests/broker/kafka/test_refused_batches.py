"""Batches behind a temporarily refused batch get its error (confluentinc/librdkafka#4953)."""

import asyncio

import pytest

from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin
from streambus_protocol import ProducerStamp, kafka
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import produce
from tests.broker.matrices import diagonal
from tests.remote.reading import kafka_connection, leader
from tests.remote.support import brokers, until
from tests.support.barrier import simulated_metadata_barrier


async def send(broker, sequence):
    batch = kafka.encode_record_batch(
        [b"a"], base_timestamp_ms=broker.node.clock_ms(), producer=ProducerStamp(7, 0, sequence)
    )
    data = produce.TopicProduceData("t", partition_data=(produce.PartitionProduceData(0, batch),))
    async with kafka_connection(broker) as ask:
        response = await ask(produce.ProduceRequest(None, -1, 9000, (data,)), 9)
    return response.responses[0].partition_responses[0].error_code


@diagonal
@pytest.mark.parametrize("first", [0, 2])
@pytest.mark.parametrize("code", [Code.NOT_ENOUGH_REPLICAS, Code.NOT_LEADER_OR_FOLLOWER])
def test_only_a_lasting_gap_is_out_of_order(code, first):
    cluster = SimulatedCluster(0, brokers=3)

    @cluster.run
    async def _():
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("t", replication_factor=3, config={"min_insync_replicas": 3})
        await simulated_metadata_barrier(cluster)
        target = leader(cluster, "t")
        assert [await send(target, each) for each in range(first)] == [0] * first
        other = next(each for each in brokers(cluster) if each is not target)
        if code == Code.NOT_ENOUGH_REPLICAS:
            cluster.kill(other.node.config.node_id)
            await until(lambda: target.node.live_isr_count(target.node.replica("t", 0)) < 3)
            assert await send(target, first) == code
        else:
            assert await send(other, first) == code
            async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
                order = sorted(cluster.machines, key=lambda n: n != other.node.config.node_id)
                await admin.reassign({("t", 0): order})
                await admin.elect_leaders()
            await until(lambda: leader(cluster, "t") is other)
            target = other
        assert [await send(target, first + each) for each in (1, 2)] == [code, code]
        await asyncio.sleep(6)
        assert await send(target, first + 1) == Code.OUT_OF_ORDER_SEQUENCE_NUMBER
