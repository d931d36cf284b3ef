"""An abort, a lost commit or an offline partition affects exactly the records that it must."""

import asyncio
from contextlib import suppress

import pytest

from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer, Timestamp, TopicPartition
from streambus_client.errors import ClientError
from streambus_protocol import ApiKey
from tests.support.late import carries


def run(cluster, scenario, **options):
    """Run a scenario with two partitions of one replica; the last broker leads partition 1."""

    async def program():
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(
                cluster.address, delivery_timeout_ms=20_000, random=cluster.random
            ) as producer,
            AsyncConsumer(cluster.address, "t", random=cluster.random, **options) as consumer,
        ):
            await admin.create_topic("t", partitions=2, replication_factor=1)
            leaders = enumerate((1, max(cluster.machines)))
            await admin.reassign({TopicPartition("t", n): (node,) for n, node in leaders})
            await admin.reset_group("other", {})
            await asyncio.sleep(3)
            for number in (0, 1, 0, 1):
                await producer.send("t", b"old", partition=number)
            await scenario(producer, consumer)

    cluster.run(program)


async def drain(consumer):
    found = []
    while records := await consumer.poll(timeout=2):
        found += [(each.partition, each.offset) for each in records]
    return found


@pytest.mark.parametrize("group", [None, "g"])
@pytest.mark.parametrize(
    ("start", "first"), [("earliest", 0), ("latest", 2), (1, 1), (Timestamp(1), 0)]
)
def test_an_offline_partition_delays_no_other_and_skips_nothing(group, start, first):
    cluster = SimulatedCluster(1)

    async def scenario(producer, consumer):
        cluster.kill(3)
        await asyncio.sleep(6)
        found = await drain(consumer)
        await producer.send("t", b"new", partition=0)
        assert found + await drain(consumer) == [(0, n) for n in range(first, 3)]
        assert consumer.health().state == "cut off"
        cluster.start(3)
        await producer.send("t", b"new", partition=1)
        await asyncio.sleep(5)
        assert await drain(consumer) == [(1, n) for n in range(first, 3)]
        assert consumer.health().state == "reading"

    run(cluster, scenario, group=group, start=start)


def test_a_bounded_read_takes_an_offline_partition_last():
    cluster = SimulatedCluster(1)

    async def scenario(_, consumer):
        cluster.kill(3)
        await asyncio.sleep(6)
        found = []
        async for batch in consumer.batches(30, until="end"):
            found += [batch.partition] * batch.record_count
            if len(found) == 2:
                cluster.start(3)
        assert found == [0, 0, 1, 1]

    run(cluster, scenario, start="earliest")


def test_a_record_that_always_aborts_blocks_only_its_partition():
    async def scenario(producer, consumer):
        done, poison = [], None
        for _ in range(6):
            for record in await consumer.poll(timeout=5):
                poison = poison or record
                with suppress(ValueError):
                    async with producer.transaction(consumer):
                        if record == poison:
                            raise ValueError
                    done.append((record.partition, record.offset))
        assert done == [(1 - poison.partition, 0), (1 - poison.partition, 1)]

    run(SimulatedCluster(1, brokers=1), scenario, group="g", start="earliest")


def test_a_new_group_gets_the_record_of_its_cancelled_first_commit_again():
    cluster = SimulatedCluster(1, brokers=1)

    async def scenario(producer, consumer):
        while not await consumer.positions():
            await consumer.poll(timeout=0.01)
        await producer.send("t", b"new", partition=0)
        assert await consumer.poll(timeout=5)
        cluster.simulation.network.delay_next(carries(ApiKey.END_TRANSACTION))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.2), producer.transaction(consumer):
                pass
        assert [each.offset for each in await consumer.poll(timeout=30)] == [2]

    run(cluster, scenario, group="g")


@pytest.mark.parametrize("lost", [ApiKey.PRODUCE, ApiKey.END_TRANSACTION, ApiKey.COMMIT_OFFSETS])
def test_a_failed_commit_says_whether_it_may_be_stored(lost):
    cluster = SimulatedCluster(1, brokers=1)

    async def scenario(producer, consumer):
        assert await consumer.poll(timeout=5)
        for _ in range(20):
            cluster.simulation.network.delay_next(carries(lost))
        with pytest.raises(ClientError) as raised:
            if lost is ApiKey.COMMIT_OFFSETS:
                await consumer.commit(1)
            async with producer.transaction() as tx:
                await tx.send("t", b"new")
        assert raised.value.maybe_written == (lost is not ApiKey.PRODUCE)

    run(cluster, scenario, group="g", start="earliest")
