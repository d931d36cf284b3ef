"""A member's newest connection owns its locks, and requests on earlier ones change nothing."""

import asyncio

import pytest

from streambus_client import AsyncQueueConsumer
from tests.queues.raw import simulate, simulated


def consumer(world):
    cluster = world.cluster
    return AsyncQueueConsumer(cluster.address, "jobs", group=world.group, random=cluster.random)


@pytest.mark.parametrize("brokers", [1, 3])
def test_a_late_release_does_not_end_the_next_attempt(brokers):
    async def scenario(world):
        rival = await world.create(retry_wait_ms=0, attempts_max=2)
        await world.send(2)
        async with consumer(world) as queue:
            failed, running = await queue.poll(2)
            late = world.cluster.simulation.network.delay_next(lambda *write: b"oops" in write[2])
            queue.release(failed, reason="oops")
            await asyncio.wait_for(queue.commit(), 8)
            [again] = await queue.poll(timeout=2)
            assert (late.caught, again, queue.attempt(again)) == (True, failed, 2)
            late.release()
            assert await rival.fetch(wait_ms=5000) == []
            queue.done(again)
            queue.done(running)
            await queue.commit()
        assert (await world.status()).totals[:3] == (2, 0, 0)

    simulate(scenario, brokers=brokers)


@simulated(brokers=1)
async def test_a_late_fetch_locks_nothing(world):
    await world.create(attempts_max=1)
    async with consumer(world) as queue:
        assert await queue.poll(timeout=2) == []
        limit = (4 * 1024 * 1024).to_bytes(4)
        late = world.cluster.simulation.network.delay_next(lambda *write: limit in write[2])
        assert await queue.poll(timeout=10) == []
        await asyncio.sleep(5)  # the consumer stops fetching ahead
        await world.send(1)
        assert late.caught
        late.release()
        await asyncio.sleep(3)
        assert [record.offset for record in await queue.poll(timeout=5)] == [0]
