"""A postponed job returns after its delay, in the same attempt."""

import asyncio
import math
import pickle
from itertools import pairwise

import pytest

from streambus_client import AsyncConsumer, AsyncQueueConsumer, Postpone, current_attempt
from streambus_client.errors import AcknowledgeError, InvalidArgumentError
from streambus_protocol import ErrorCode
from tests.queues.raw import DAY_MS, RELEASE, RETURN, offsets, simulate, simulated


@pytest.mark.parametrize("kind", [AsyncQueueConsumer, AsyncConsumer])
def test_handler_postpones_more_often_than_it_has_attempts(kind):
    async def scenario(world):
        calls, errors = [], []

        async def handle(_record):
            calls.append((world.now_ms, current_attempt()))
            if len(calls) == 3:
                raise ExceptionGroup("", [Postpone(0), Postpone(2)])
            if len(calls) < 8:
                raise Postpone(2) from ImportError()
            consumer.stop()

        async def on_error(*arguments):
            errors.append(arguments)

        await world.create(attempts_max=1)
        await world.send(1)
        group = "plain" if kind is AsyncConsumer else world.group
        async with kind(world.cluster.address, "jobs", group=group) as consumer:
            await asyncio.wait_for(consumer.run(handle, on_error=on_error), 30)
            assert (errors, consumer.health().failures) == ([], 0)
        assert [attempt for _, attempt in calls] == [1] * 8
        assert all(later[0] - earlier[0] >= 2000 for earlier, later in pairwise(calls))

    simulate(scenario, brokers=1)


@simulated(brokers=1)
async def test_postponed_job_keeps_its_delay_and_its_key_through_a_power_cut(world):
    member, due_ms = await world.create(order="key"), world.now_ms + 2000
    await world.send(3, key=lambda _: b"k", due_ms=lambda number: 1 if number else due_ms)
    jobs = await member.fetch()
    assert offsets(jobs) == [1]
    await member.ack(jobs, RETURN, 20_000)
    member = await world.restart()
    assert not await member.fetch()
    await asyncio.sleep(20)
    assert await member.fetch() == jobs


@simulated(brokers=1)
async def test_commit_reports_a_postponement_beyond_the_retention(world):
    await world.send(1)
    async with AsyncQueueConsumer(world.cluster.address, "jobs", group="q") as queue:
        [record] = await queue.poll(timeout=10)
        queue.postpone(record, delay_ms=0)
        await queue.commit()
        [record] = await queue.poll(timeout=10)
        assert queue.attempt(record) == 1
        queue.postpone(record, delay_ms=30 * DAY_MS)
        with pytest.raises(AcknowledgeError, match="retention"):
            await queue.commit()
        assert await queue.poll(timeout=10) == [record]


@pytest.mark.parametrize("kind", [RETURN, RELEASE])
def test_a_delay_must_end_before_its_record_expires(kind):
    async def scenario(world):
        await world.admin.alter_topic("jobs", config={"retention_ms": 60_000, "delay_ms_max": 1000})
        member = await world.create()
        await world.send(1)
        await asyncio.sleep(40)
        jobs = await member.fetch()
        await member.ack(jobs, kind, 25_000, expect=ErrorCode.INVALID_DELAY)
        await member.ack(jobs, kind, 15_000)
        assert offsets(await member.fetch(wait_ms=16_000)) == [0]

    simulate(scenario, brokers=1)


def test_postpone_can_be_pickled():
    assert pickle.loads(pickle.dumps(Postpone(seconds=1.5))).seconds == 1.5


@pytest.mark.parametrize("seconds", [-1, math.inf, math.nan, "1", None])
def test_invalid_delay_is_refused(seconds):
    with pytest.raises(InvalidArgumentError):
        Postpone(seconds)
