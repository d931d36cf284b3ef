"""Lost and reclaimed locks, combined with batches, suspects, delays and operators' changes."""

import asyncio

import anyio
import pytest

from streambus_client import AsyncQueueConsumer, GiveUp, TopicPartition, current_attempt
from streambus_client.errors import AcknowledgeError
from tests.queues.raw import RETURN, offsets, simulate, simulated


def consumer(world, **options):
    cluster = world.cluster
    return AsyncQueueConsumer(
        cluster.address, "jobs", group=world.group, random=cluster.random, **options
    )


async def crash(world, count=1):
    """Lock records, and lose the connection."""
    member = await world.member()
    assert await member.fetch(count, wait_ms=2000)
    member.link.close()
    await asyncio.sleep(0.1)


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize(("error", "attempts"), [(GiveUp, 5), (OSError, 2), (OSError, 3)])
def test_a_batch_that_fails_after_losing_its_locks_ends_only_its_bad_job(error, attempts, workers):
    async def scenario(world):
        await world.create(lock_duration_ms=1000, retry_wait_ms=0, attempts_max=attempts)
        await world.send(4)
        process, handled = world.cluster.process("worker", "10.0.9.9"), set()

        async def handle(records):
            await asyncio.sleep(6 if current_attempt() == 1 else 0)
            if 3 in offsets(records):
                raise error("bad")
            handled.update(offsets(records))

        async def work():
            async with (
                consumer(world) as queue,
                queue.running(handle, batch_size=4, workers=workers),
            ):
                await asyncio.sleep(15)

        working = process.start(work)
        await asyncio.sleep(1)
        process.pause()
        await asyncio.sleep(2)
        process.resume()
        await working
        assert (handled, (await world.status()).totals[:3]) == ({0, 1, 2}, (3, 0, 1))

    simulate(scenario, brokers=1)


@pytest.mark.parametrize("ending", ["return", "postpone", "close"])
def test_a_late_success_counts_if_the_next_attempt_is_given_back(ending):
    async def scenario(world):
        other = await world.create(order="key", retry_wait_ms=0)
        await world.send(2, key=lambda _: b"k")
        async with consumer(world, handler_timeout_ms=1000) as queue:
            [late] = await queue.poll()
            second = await other.fetch(wait_ms=5000)
            queue.done(late)
        if ending == "close":
            await other.ack([], closing=True)
        else:
            await other.ack(second, RETURN, 60_000 if ending == "postpone" else -1)
        assert await other.drain() == [1]

    simulate(scenario, brokers=1)


@simulated(brokers=3)
async def test_one_isolated_job_stops_only_one_busy_member(world):
    await world.create(attempts_max=2, retry_wait_ms=3000)
    await world.send(4)
    await crash(world)
    async with consumer(world) as one, consumer(world) as two, consumer(world) as three:
        held = {each: (await each.poll(1))[0] for each in (one, two, three)}
        await asyncio.sleep(4)
        await world.send(2)
        waiting = asyncio.create_task(one.poll(1, timeout=20))
        await asyncio.sleep(1)
        for each in (two, three):
            [record] = await each.poll(1, timeout=2)
            assert record.offset > 3
            each.done(record)
        three.done(held[three])
        assert offsets(await three.poll(1, timeout=5)) == [0]
        await world.send(1)
        assert offsets(await waiting) == [6]


@simulated(brokers=1)
async def test_a_lowered_limit_does_not_let_a_crash_end_a_job_that_was_not_alone(world):
    await world.create(attempts_max=9, retry_wait_ms=0)
    await world.send(1)
    await crash(world)
    await crash(world)
    await world.send(1)
    member = await world.member()
    assert offsets(await member.fetch() + await member.fetch()) == [0, 1]
    await world.configure(attempts_max=3)
    member.link.close()
    await asyncio.sleep(0.1)
    assert (await world.status()).dead == 0
    await crash(world)
    assert (await world.status()).dead == 1


@simulated(brokers=1)
async def test_an_isolated_job_is_reclaimed_and_postponed_across_a_restart(world):
    await world.create(attempts_max=2, retry_wait_ms=0, order="key")
    await world.send(2, key=lambda _: b"k")
    await crash(world)
    async with consumer(world) as queue:
        [record] = await queue.poll(timeout=5)
        restart = asyncio.create_task(world.restart())
        await asyncio.sleep(3.01)  # the broker is starting
        queue.postpone(record, delay_ms=10_000)
        await queue.commit()
        other = await restart
        assert await other.fetch() == []
        await asyncio.sleep(10)
        assert await other.drain() == [0, 1]


@pytest.mark.parametrize("order", ["none", "key"])
def test_jobs_that_were_delayed_keep_their_locks(order):
    async def scenario(world):
        await world.create(order=order)
        due_ms = world.now_ms + 3000
        await world.send(12_000, key=lambda n: b"%d" % n, due_ms=lambda n: due_ms - n // 10)
        await asyncio.sleep(5)
        async with consumer(world) as queue:
            running = await queue.poll(5000, timeout=5)
            await world.restart()
            assert (await world.status()).acquired == len(running)

    simulate(scenario, brokers=1)


@simulated(brokers=1)
async def test_a_success_after_the_dead_letter_is_reported_as_unconfirmed(world):
    await world.create(attempts_max=1, dead_letter_topic="dead")
    await world.send(1)
    async with consumer(world, handler_timeout_ms=1000) as queue:
        [late] = await queue.poll()
        await asyncio.sleep(2)
        queue.done(late)
        with pytest.raises(AcknowledgeError, match="lock"):
            await queue.commit()
    assert (await world.status()).totals[:3] == (0, 1, 0)
    assert len(await world.letters()) == 1
    assert [j.offset for j in (await world.admin.list_jobs(world.group, "dead")).jobs] == [0]


@simulated(brokers=1)
async def test_a_reset_forgets_postponements_and_suspects(world):
    member = await world.create(attempts_max=2, retry_wait_ms=0)
    await world.send(3)
    async with consumer(world) as queue:
        [record] = await queue.poll(1)
        queue.postpone(record, delay_ms=100_000)
    await crash(world)
    await world.admin.reset_group(world.group, {TopicPartition("jobs", 0): 0})
    assert (await world.status()).unfinished == 3
    assert [j[:2] for j in await member.fetch()] == [(0, 1), (1, 1), (2, 1)]


@simulated(brokers=1)
async def test_done_for_a_purged_job_leaves_the_held_job_with_its_offset(world):
    await world.create(attempts_max=2, retry_wait_ms=0)
    await world.send(2)
    await crash(world)
    async with consumer(world) as queue:
        [old] = await queue.poll(1)
        await world.admin.delete_topic("jobs")
        await world.admin.create_topic("jobs")
        await world.send(1)
        [new] = await queue.poll(1, timeout=15)
        assert (await world.status()).totals.expired == 2
        queue.done(old)
        queue.release(new)
        assert await queue.poll(1, timeout=5) == [new]


@simulated(brokers=3)
async def test_a_closing_consumer_reports_its_success_to_the_next_leader(world):
    await world.create()
    await world.send(1)

    async def handle(_record):
        queue.stop()
        await asyncio.sleep(1)
        world.cluster.kill(world.leader(), power_loss=True)

    async with consumer(world) as queue:
        await queue.run(handle)
    await asyncio.sleep(10)
    assert (await world.status()).totals.accepted == 1


@pytest.mark.parametrize(
    ("shielded_s", "cleanup_s", "expected"),
    [(0, 2, ["shielded", "cleaned"]), (0, 10, ["shielded"]), (12, 10, ["shielded"])],
)
def test_a_timeout_spares_shielded_code_and_a_short_cleanup(shielded_s, cleanup_s, expected):
    async def scenario(world):
        await world.create(attempts_max=1)
        await world.send(2)
        steps = []

        async def handle(record):
            try:
                with anyio.CancelScope(shield=True):
                    await asyncio.sleep(shielded_s)
                steps.append("shielded")
                await asyncio.sleep(4)
                steps.append("not cancelled")
            finally:
                await asyncio.sleep(cleanup_s)
                steps.append("cleaned")

        async with consumer(world, handler_timeout_ms=3000) as queue, queue.running(handle):
            await asyncio.sleep(40)
        assert sorted(steps) == sorted(expected * 2)

    simulate(scenario, brokers=1)
