"""Failed batches are retried whole and then split, and new queues outlast an outage."""

import asyncio
import threading

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import (
    Admin,
    AsyncQueueConsumer,
    Producer,
    QueueConsumer,
    Retry,
    current_attempt,
)
from tests.queues.raw import simulate, simulated
from tests.support.waiting import wait_until


def consumer(world, **options):
    return AsyncQueueConsumer(world.cluster.address, "jobs", group=world.group, **options)


async def outcomes(world):
    """Wait for all jobs; return how many were accepted, and how many given up."""
    async with asyncio.timeout(60):
        while (queue := await world.admin.describe_queue(world.group)).unfinished:
            await asyncio.sleep(0.5)
    return queue.accepted, queue.given_up


@simulated(brokers=1)
async def test_batch_is_retried_whole_and_bisected_in_its_last_attempt(world):
    calls = []

    async def handle(records):
        calls.append((current_attempt(), len(records)))
        if any(each.offset == 77 for each in records):
            raise ValueError

    await world.create()
    await world.send(512)
    async with consumer(world) as queue, queue.running(handle, batch_size=512, batch_wait_ms=50):
        assert await outcomes(world) == (511, 1)
    assert calls[:5] == [(attempt, 512) for attempt in range(1, 6)]
    assert len(calls) == 5 + 2 * 9


@pytest.mark.parametrize(("attempts", "outage"), [(2, 0), (5, 0), (3, 2)])
def test_record_that_hangs_a_batch_is_the_only_one_given_up(attempts, outage):
    async def handle(records):
        if current_attempt() <= outage:
            raise OSError
        await asyncio.sleep(1000 * any(each.offset == 7 for each in records))

    async def scenario(world):
        await world.create(attempts_max=attempts)
        await world.send(20)
        queue = consumer(world, handler_timeout_ms=1000)
        async with queue, queue.running(handle, batch_size=20):
            assert await outcomes(world) == (19, 1)

    simulate(scenario, brokers=1)


def test_hung_thread_does_not_keep_the_other_records_of_its_batch():
    ended = threading.Event()

    def handle(records):
        ended.wait(120 * any(each.offset == 1 for each in records))

    with EmbeddedBroker() as broker, Admin(broker.address) as admin:
        admin.create_queue("q", "jobs", retry=Retry(2))
        with Producer(broker.address) as producer:
            for _ in range(4):
                producer.send("jobs", b"job", partition=0)
        queue = QueueConsumer(broker.address, "jobs", group="q", handler_timeout_ms=1000)
        with queue, queue.running(handle, batch_size=4):
            wait_until(lambda: not admin.describe_queue("q").unfinished)
            found = admin.describe_queue("q")
            ended.set()
    assert (found.accepted, found.given_up) == (3, 1)


@pytest.mark.parametrize("closes", [False, True])
def test_program_that_fails_whole_polls_loses_only_the_bad_record(closes):
    async def poll(queue):
        while True:
            records = await queue.poll(100)
            has_failed = any(each.offset == 7 for each in records)
            if has_failed and closes:
                return
            for each in records:
                (queue.release if has_failed else queue.done)(each)

    async def work(world):
        while True:
            async with consumer(world) as queue:
                await poll(queue)

    async def scenario(world):
        await world.create()
        await world.send(100)
        working = asyncio.create_task(work(world))
        assert await outcomes(world) == (99, 1)
        working.cancel()
        await asyncio.wait([working], timeout=60)

    simulate(scenario, brokers=1)


@simulated(brokers=1)
async def test_only_new_queues_without_a_policy_retry_for_a_quarter_of_an_hour(world):
    async def retry_span_s(group):
        async with AsyncQueueConsumer(world.cluster.address, "jobs", group=group) as queue:
            await queue.poll(timeout=1)
        found = (await admin.describe_queue(group)).settings
        retry = Retry(
            *(int(found[key]) for key in ("attempts_max", "retry_wait_ms", "retry_wait_ms_max"))
        )
        return sum(map(retry.wait_s, range(1, retry.attempts)))

    admin = world.admin
    await admin.create_queue("created", "jobs")
    assert await retry_span_s("created") == await retry_span_s("joined") > 15 * 60
    await world.create()  # stores no settings, like release 0.7.0
    await admin.create_queue(world.group, "jobs")
    await admin.create_queue("explicit", "jobs", retry=Retry())
    await admin.alter_group_settings("configured", {"attempts_max": 5})
    for group in (world.group, "explicit", "configured"):
        assert await retry_span_s(group) == pytest.approx(1.5)
