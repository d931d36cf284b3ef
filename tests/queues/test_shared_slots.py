"""The consumers of one worker's queues share its processes; in virtual time."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import groupby
from statistics import median

import pytest

from streambus_client import AsyncProducer, AsyncQueueConsumer, current_attempt
from streambus_client._worker.sources import Sources
from tests.queues.raw import simulate, simulated


async def send(world, topic, count):
    async with AsyncProducer(world.cluster.address, random=world.cluster.random) as producer:
        await asyncio.gather(*(producer.send(topic, b"job") for _ in range(count)))


@asynccontextmanager
async def worker(world, processes, durations_s, **options):
    """Yield the topics of the started jobs, and the number of running jobs of each."""
    started, running, faults = [], Counter(), []

    async def handle(job):
        topic = (job[0] if isinstance(job, list) else job).topic
        started.append(topic)
        running[topic] += 1
        faults.append(running.total() > processes or current_attempt() > 1)
        await asyncio.sleep(durations_s[topic])
        running[topic] -= 1

    topics = {name: [name] for name in durations_s}
    client = {"brokers": world.cluster.address, "random": world.cluster.random}
    consumers = Sources(topics, [], True, client, {}).open(topics, processes)
    async with AsyncExitStack() as stack:
        for name, each in consumers.items():
            await world.admin.create_topic(name, partitions=1)
            await world.admin.create_queue(name, name)
            await stack.enter_async_context(each)
            await stack.enter_async_context(each.running(handle, workers=processes, **options))
        await asyncio.sleep(1)
        yield started, running
        for each in consumers.values():
            each.stop()
    assert not any(faults)


@pytest.mark.parametrize(
    ("job_s", "options"), [(0.01, {}), (0.5, {}), (0.5, {"batch_size": 2, "batch_wait_ms": 900})]
)
def test_queues_with_backlogs_take_turns_and_an_empty_one_costs_nothing(job_s, options):
    async def scenario(world):
        async with worker(world, 1, dict.fromkeys("abcd", job_s), **options) as (started, _):
            await asyncio.gather(*(send(world, each, 60) for each in "abc"))
            await asyncio.sleep(9 * job_s)
            started.clear()
            await asyncio.sleep(21 * job_s)
            assert all(6 <= started.count(each) <= 8 for each in "abc"), started

    simulate(scenario, brokers=1)


@simulated(brokers=1)
async def test_queues_of_very_short_jobs_run_a_few_in_each_turn(world):
    async with worker(world, 1, dict.fromkeys("ab", 0.0012)) as (started, _):
        await asyncio.gather(*(send(world, each, 150) for each in "ab"))
        await asyncio.sleep(2)
        turns = [len(list(jobs)) for _, jobs in groupby(started[100:200])]
        assert 3 <= median(turns) <= max(turns) <= 7, turns


@simulated(brokers=1)
async def test_slow_queue_uses_all_processes_only_while_the_other_is_empty(world):
    async with worker(world, 4, {"slow": 3, "quick": 0.1}) as (started, running):
        await send(world, "slow", 40)
        await asyncio.sleep(1)
        assert running["slow"] == 4
        await send(world, "quick", 200)
        await asyncio.sleep(7)
        assert running["slow"] == 2
        assert started.count("quick") > 80


@simulated(brokers=1)
async def test_job_without_a_free_process_goes_to_another_member(world):
    async with worker(world, 1, {"a": 5, "b": 5}) as (started, _):
        await send(world, "a", 2)
        await asyncio.sleep(1)
        await send(world, "b", 1)
        await asyncio.sleep(1)
        cluster = world.cluster
        async with AsyncQueueConsumer(cluster.address, "b", group="b", random=cluster.random) as b:
            (record,) = await b.poll(timeout=1)
            assert b.attempt(record) == 1
            b.done(record)
        await asyncio.sleep(4)
        assert started == ["a", "a"]
