"""A job that crashes its worker is the only one that dies."""

import asyncio

import pytest

from streambus_client import AsyncProducer, AsyncQueueConsumer
from tests.queues.raw import simulate


@pytest.mark.parametrize(("brokers", "attempts"), [(1, 5), (3, 5), (3, 2)])
def test_crashing_job_spares_the_jobs_of_other_partitions_and_brokers(brokers, attempts):
    async def scenario(world):
        cluster, admin, crashes = world.cluster, world.admin, []

        async def handle(record):
            await asyncio.sleep(2)
            if record.value == b"crash":
                crashes.append(record)
            await asyncio.sleep(3)

        async def work():
            queue = AsyncQueueConsumer(cluster.address, "wide", group="q", random=cluster.random)
            async with queue:
                await queue.run(handle, workers=16)

        await admin.create_topic("wide", partitions=6)
        settings = {"attempts_max": attempts, "retry_wait_ms": 100, "retry_wait_ms_max": 100}
        await admin.create_queue("q", "wide", settings=settings)
        async with AsyncProducer(cluster.address, random=cluster.random) as producer:
            for number in range(6):
                await producer.send("wide", b"healthy" if number else b"crash", partition=number)
        async with asyncio.timeout(120):
            while (await admin.describe_queue("q")).unfinished:
                worker, before = cluster.simulation.process("worker", "10.0.9.9"), len(crashes)
                worker.start(work)
                while len(crashes) == before and (await admin.describe_queue("q")).unfinished:
                    await asyncio.sleep(0.5)
                worker.kill()
        queue = await admin.describe_queue("q")
        assert (queue.accepted, queue.given_up, len(crashes)) == (5, 1, attempts)

    simulate(scenario, brokers=brokers)
