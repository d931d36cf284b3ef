"""Routine operation runs no job twice at once: changes of leader, deploys and late successes."""

import asyncio

import pytest

from streambus_client import AsyncQueueConsumer
from streambus_client.errors import AcknowledgeError
from tests.queues.raw import RELEASE, offsets, simulate, simulated


def consumer(world, **options):
    cluster = world.cluster
    return AsyncQueueConsumer(
        cluster.address, "jobs", group=world.group, random=cluster.random, **options
    )


@pytest.mark.parametrize("brokers", [1, 3])
def test_locks_and_outcomes_survive_a_power_cut(brokers):
    async def scenario(world):
        await world.create()
        await world.send(4)
        async with consumer(world) as queue:
            running, finished, rejected = await queue.poll(3)
            restart = asyncio.create_task(world.restart(world.leader()))
            await asyncio.sleep(0.01)
            queue.done(finished)
            queue.reject(rejected)
            await queue.commit()
            assert await (await restart).drain() == [3]
            queue.done(running)
            await queue.commit()
        assert (await world.status()).totals[:3] == (3, 0, 1)

    simulate(scenario, brokers=brokers)


@simulated(brokers=1)
async def test_a_running_record_keeps_its_key_from_an_earlier_delayed_one(world):
    await world.create(order="key")
    await world.send(1, key=lambda _: b"k", due_ms=lambda _: world.now_ms + 2000)
    await world.send(2, key=lambda _: b"k")
    async with consumer(world) as queue:
        [running] = await queue.poll(3)
        other = await world.restart()
        assert await other.fetch(wait_ms=5000) == []
        queue.done(running)
        await queue.commit()
        assert await other.drain() == [0, 2]


@simulated(brokers=1)
async def test_a_dead_holder_delays_only_one_load(world):
    await world.create()
    await world.send(1)
    process = world.cluster.process("worker", "10.0.9.9")

    async def hold():
        async with consumer(world) as queue:
            assert await queue.poll()
            await asyncio.sleep(1000)

    process.start(hold)
    await asyncio.sleep(1)
    process.pause()
    other = await world.restart()
    process.kill()
    assert await other.fetch() == []
    assert [job[:2] for job in await other.fetch(wait_ms=10_000)] == [(0, 1)]
    await asyncio.sleep(2)
    assert await (await world.restart()).drain() == [0]


@pytest.mark.parametrize("timeout_ms", [100, 600_000])
def test_an_old_job_cannot_accept_the_job_that_has_its_offset_after_a_purge(timeout_ms):
    async def scenario(world):
        await world.create()
        await world.send(1)
        async with consumer(world, handler_timeout_ms=timeout_ms) as queue:
            [old] = await queue.poll()
            await asyncio.sleep(1)
            await world.admin.delete_topic("jobs")
            await world.admin.create_topic("jobs")
            await world.send(1)
            await asyncio.sleep(8)
            queue.done(old)
            with pytest.raises(AcknowledgeError):
                await queue.commit()
            assert offsets(await queue.poll(timeout=5)) == [0]

    simulate(scenario, brokers=1)


@pytest.mark.parametrize("retry_wait_ms", [0, 60_000])
def test_a_success_counts_after_a_pause_beyond_the_lock(retry_wait_ms):
    async def scenario(world):
        await world.create(lock_duration_ms=1000, retry_wait_ms=retry_wait_ms)
        await world.send(1)
        process, calls = world.cluster.process("worker", "10.0.9.9"), []

        async def handle(record):
            calls.append(record.offset)
            await asyncio.sleep(5)

        async def work():
            async with consumer(world) as queue, queue.running(handle, workers=2):
                await asyncio.sleep(10)

        working = process.start(work)
        await asyncio.sleep(1)
        process.pause()  # as when a handler holds the GIL
        await asyncio.sleep(3)
        process.resume()
        await working
        assert (calls, (await world.status()).totals.accepted) == ([0], 1)

    simulate(scenario, brokers=1)


@simulated(brokers=1)
async def test_a_late_success_waits_for_the_attempt_in_progress(world):
    other = await world.create(order="key", attempts_max=2, retry_wait_ms=0)
    await world.send(2, key=lambda _: b"k")
    async with consumer(world, handler_timeout_ms=1000) as queue:
        [late] = await queue.poll()
        second = await other.fetch(wait_ms=5000)
        queue.done(late)
        assert await other.fetch() == []
        await other.ack(second, RELEASE)
        assert await other.drain() == [1]
    assert (await world.status()).totals[:3] == (2, 0, 0)
