"""In simulation, a producer fills a long or slow line, and faults neither reorder nor duplicate."""

import asyncio
from statistics import median

import pytest

from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer
from streambus_client.errors import RecordTooLargeError
from tests.support.slices import sliced

ROUND_TRIP_S, HOST = 0.08, "10.0.1.1"


def run(cluster, scenario, *, partitions=1, settings=None, **options):
    """Run a scenario with a distant producer."""

    async def program():
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("t", partitions=partitions, config=settings)
        for machine in cluster.machines.values():
            cluster.simulation.network.set_distance(HOST, machine.name, ROUND_TRIP_S)
        async with AsyncProducer(cluster.address, random=cluster.random, **options) as producer:
            return await scenario(producer)

    return cluster.run(program)


async def read_all(cluster):
    found = []
    async with AsyncConsumer(
        cluster.address, "t", start="earliest", random=cluster.random
    ) as reader:
        while records := await reader.poll(timeout=3):
            found += records
    return found


def test_backlog_takes_a_round_trip_for_five_batches():
    cluster = SimulatedCluster(1, brokers=1)

    async def scenario(producer):
        await (await producer.submit("t", b""))
        began_s = cluster.now_s
        await (await producer.submit_many("t", [bytes(1000)] * 50))
        return cluster.now_s - began_s

    assert run(cluster, scenario, batch_bytes_max=1024) < 13 * ROUND_TRIP_S


def test_steady_submits_take_about_one_round_trip():
    cluster, took_s = SimulatedCluster(1, brokers=1), []

    async def scenario(producer):
        await (await producer.submit("t", b""))
        for _ in range(200):
            future = await producer.submit("t", b"")
            future.add_done_callback(lambda _, at=cluster.now_s: took_s.append(cluster.now_s - at))
            await asyncio.sleep(0.005)

    run(cluster, scenario)
    assert median(took_s) < 1.3 * ROUND_TRIP_S


@pytest.mark.parametrize("acks", [1, "all"])
def test_slow_line_carries_each_batch_once(acks):
    cluster, bytes_per_s = SimulatedCluster(1, brokers=1), 50_000
    cluster.simulation.network.limit_bandwidth([(HOST, cluster.machines[1].name)], bytes_per_s)

    async def scenario(producer):
        began_s = cluster.now_s
        await (await producer.submit_many("t", [bytes(10_000)] * 200))
        return cluster.now_s - began_s

    took_s = run(cluster, scenario, partitions=4, acks=acks, request_timeout_ms=3000)
    assert took_s < 1.1 * 2_000_000 / bytes_per_s


@pytest.mark.parametrize("seed", range(sliced(ci=1, full=3)))
def test_faults_and_refusals_keep_order_and_offsets(seed):
    cluster = SimulatedCluster(seed)

    async def scenario(producer):
        trouble, sent, expected = asyncio.create_task(cluster.trouble(8)), [], []
        for number in range(400):
            value = (b"%04d" % number).ljust(3000 if number % 50 == 7 else 100)
            sent.append((value, await producer.submit("t", value, partition=number % 2)))
            if number % 10 == 0:
                await asyncio.sleep(cluster.random.random() * 0.4)
            if cluster.random.random() < 0.02:
                cluster.simulation.network.cut(HOST, cluster.machines[1 + number % 3].name)
        await trouble
        for value, future in sent:
            if len(value) > 2000:
                with pytest.raises(RecordTooLargeError):
                    await future
            else:
                written = await future
                expected.append((written.partition, written.offset, value))
        stored = sorted((r.partition, r.offset, r.value) for r in await read_all(cluster))
        assert stored == sorted(expected, key=lambda each: each[0])

    run(cluster, scenario, partitions=2, settings={"max_message_bytes": 2000}, batch_bytes_max=256)


@pytest.mark.parametrize("seed", range(sliced(ci=1, full=2)))
def test_transaction_survives_lost_connections_and_split_batches(seed):
    cluster, values = SimulatedCluster(seed), [b"%0500d" % number for number in range(200)]

    async def scenario(producer):
        async with producer.transaction() as transaction:
            for number, value in enumerate(values):
                await transaction.send("t", value)
                if number % 40 == 39:
                    await asyncio.sleep(0.5 + cluster.random.random())
                    for machine in cluster.machines.values():
                        cluster.simulation.network.cut(HOST, machine.name)
        assert [record.value for record in await read_all(cluster)] == values

    run(cluster, scenario, settings={"max_message_bytes": 2000}, batch_bytes_max=3000)
