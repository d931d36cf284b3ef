"""A postponed job returns after its delay, in the same attempt."""

import asyncio
import datetime as dt
import math
import pickle
from contextlib import suppress
from itertools import pairwise

import freezegun
import pytest
import time_machine

from streambus_broker.queues.waits import fit_wait_ms
from streambus_client import (
    Admin,
    AsyncConsumer,
    AsyncQueueConsumer,
    Postpone,
    Producer,
    QueueConsumer,
    Retry,
    RetryAfter,
    current_attempt,
)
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


async def keep_for_a_minute(world, **settings):
    await world.admin.alter_topic("jobs", config={"retention_ms": 60_000, "delay_ms_max": 1000})
    return await world.create(attempts_max=15, dead_letter_topic="dead", **settings)


@pytest.mark.parametrize(
    ("error", "retry", "backoff_ms"),
    [
        (Postpone(50), None, 100),
        (Postpone(10**9), None, 100),
        (RetryAfter(50), None, 100),
        (RetryAfter(90), None, 100),
        (OSError(), Retry(15, 50_000, 50_000), 100),
        (OSError(), None, 50_000),
    ],
)
def test_a_long_wait_is_shortened_once_and_then_ends_in_a_dead_letter(error, retry, backoff_ms):
    async def scenario(world):
        async def handle(_record):
            ages_s.append((world.now_ms - sent_ms) / 1000)
            raise error

        await keep_for_a_minute(world, retry_wait_ms=backoff_ms)
        await world.send(1)
        ages_s, sent_ms = [], world.now_ms
        await asyncio.sleep(20)
        queue = AsyncQueueConsumer(world.cluster.address, "jobs", group=world.group)
        async with queue, queue.running(handle, retry=retry):
            await asyncio.sleep(39)
        assert ages_s == pytest.approx([20, 54], abs=2)
        assert len(await world.letters()) == 1

    simulate(scenario, brokers=1)


@pytest.mark.parametrize("call", ["postpone", "release"])
@pytest.mark.parametrize("commits", [True, False], ids=["commit", "close"])
def test_only_the_old_record_of_a_poll_gets_a_shorter_wait(call, commits):
    async def scenario(world):
        member = await keep_for_a_minute(world)
        await world.send(1)
        await asyncio.sleep(30)
        await world.send(1)
        with pytest.raises(AcknowledgeError) if commits else suppress(AcknowledgeError):
            async with AsyncQueueConsumer(
                world.cluster.address, "jobs", group=world.group
            ) as queue:
                for record in await queue.poll(2, timeout=10):
                    getattr(queue, call)(record, delay_ms=40_000)
                if commits:
                    await queue.commit()
        began_ms = world.now_ms
        for offset, wait_ms in enumerate((24_000, 40_000)):
            jobs = await member.fetch(wait_ms=28_000)
            assert offsets(jobs) == [offset]
            assert world.now_ms - began_ms == pytest.approx(wait_ms, abs=2000)
            await member.ack(jobs)

    simulate(scenario, brokers=1)


@pytest.mark.parametrize(
    ("wait_ms", "left_ms", "fitted_ms"),
    [
        (100, 100, 100),
        (101, 100, None),
        (DAY_MS + 1, DAY_MS, DAY_MS - 600_000),
        (100, -DAY_MS, 100),
        (DAY_MS, -1, None),
    ],
)
def test_a_wait_changes_only_if_its_record_would_expire(wait_ms, left_ms, fitted_ms):
    assert fit_wait_ms(wait_ms, left_ms, 7 * DAY_MS) == fitted_ms


def test_postpone_can_be_pickled():
    assert pickle.loads(pickle.dumps(Postpone(seconds=1.5))).seconds == 1.5


@pytest.mark.parametrize("seconds", [-1, math.inf, math.nan, "1", None])
def test_invalid_delay_is_refused(seconds):
    with pytest.raises(InvalidArgumentError):
        Postpone(seconds)


@pytest.mark.parametrize("mock", [freezegun.freeze_time, time_machine.travel])
def test_mocked_time_does_not_age_a_job(streambus_broker, mock):
    start, address = dt.datetime(2099, 1, 1, tzinfo=dt.UTC), streambus_broker.address
    with Admin(address) as admin:
        admin.create_queue("q", "jobs")
    with mock(start, tick=False) as clock, Producer(address) as producer:
        producer.send("jobs", b"")
        with QueueConsumer(address, "jobs", group="q") as queue:
            for days in (4, 8, 12):
                queue.postpone(*queue.poll(timeout=60), delay_ms=3 * DAY_MS)
                queue.commit()
                clock.move_to(start + dt.timedelta(days))
            assert queue.attempt(*queue.poll(timeout=60)) == 1
