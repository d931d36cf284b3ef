"""Queues with a remote backlog that they have never read, while the store is slow or down."""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from streambus_broker.config.scoped import GroupSettings
from streambus_broker.queues import scanner, service
from streambus_broker.queues.reclaim import relock
from streambus_broker.queues.state import QueueState
from streambus_client import AsyncProducer, AsyncQueueConsumer, TopicPartition
from streambus_protocol import Acknowledgement, QueueProgress, QueueTotals
from tests.broker.matrices import diagonal
from tests.links.sites import AbortError
from tests.queues.raw import RENEW, offsets, simulate
from tests.queues.test_health import findings
from tests.queues.test_listing import client, listed
from tests.remote.support import SETTINGS, brokers, logs, start_tiering, until
from tests.remote.test_queues import offload, restart_without_store, send, take, tiered
from tests.support.seeds import chosen_seed
from tests.support.slices import sliced

DOWN, HUNG, SLOW = {"failing": 1}, {"answers_s": 60}, {"answers_s": 2}


async def break_store(world, fault):
    """Make all records remote, and keep later ones local; return the first local offset."""
    await offload(world)
    await world.admin.alter_topic("jobs", config={"local_retention_bytes": 10**7})
    vars(world.cluster.bucket).update(fault)
    return logs(world.cluster, "jobs")[0].next_offset


def repair_store(world):
    vars(world.cluster.bucket).update(failing=0, answers_s=0.01)


async def abort_one(world):
    async with client(world, AsyncProducer) as producer:
        with suppress(AbortError):
            async with producer.transaction() as transaction:
                await transaction.send("jobs", b"aborted")
                await transaction._client._flush(None)
                raise AbortError
    await asyncio.sleep(1)


async def finish(member, count):
    await member.ack(jobs := await take(member, count))
    assert {job.attempt for job in jobs} == {1}
    return offsets(jobs)


@diagonal
@pytest.mark.parametrize("order", ["none", "key"])
@pytest.mark.parametrize(("fault", "count"), [(DOWN, 3), (HUNG, 1), (SLOW, 1)], ids=str)
def test_local_jobs_pass_the_backlog_and_every_job_runs_once(fault, count, order):
    async def scenario(world):
        await world.send(1100)
        await abort_one(world)
        due_ms = world.now_ms + 50_000
        await world.send(2, due_ms=lambda _: due_ms)
        local = await break_store(world, fault)
        await world.send(2)
        member, began_s = await world.create(order=order), world.cluster.now_s
        assert await finish(member, 2) == [local, local + 1]
        assert world.cluster.now_s - began_s < 0.5
        assert (await world.status()).available >= 1102
        member = await world.restart(world.leader())
        await world.send(1, due_ms=lambda _: due_ms)
        repair_store(world)
        member = await world.restart()
        assert offsets(await listed(world, "delayed")) == [1102, 1103, local + 2]
        assert await finish(member, 1100) == list(range(1100))
        assert not await member.fetch(wait_ms=1000)
        assert await finish(member, 3) == [1102, 1103, local + 2]
        assert world.now_ms >= due_ms
        status = await world.status()
        assert (status.start_offset, status.available) == (local + 3, 0)
        assert status.totals.accepted == sum(status.totals) == 1105

    simulate(scenario, brokers=count, **SETTINGS)


@tiered
async def test_a_backlog_of_stopped_workers_is_passed_and_only_its_jobs_expire(world):
    await world.create()
    await world.send(20_000, value=bytes(100))
    await abort_one(world)
    await asyncio.sleep(2)
    local = await break_store(world, HUNG)
    await world.send(1)
    member, done = await world.member(), []
    async with asyncio.timeout(1):
        while local not in done:
            done += await member.drain()
    assert 0 < (await world.status()).available == 20_001 - len(done)
    assert await findings(world, 25) == ["queue_remote_wait"]
    await world.admin.alter_topic("jobs", config={"delay_ms_max": 0, "retention_ms": 1000})
    await until(lambda: logs(world.cluster, "jobs")[0].earliest_offset >= local, 600)
    await asyncio.sleep(2)
    assert (await world.status()).totals.expired == 20_001 - len(done)


@pytest.mark.parametrize(
    ("reason", "fault"),
    [("order", DOWN), ("order", HUNG), ("level", DOWN), ("size", DOWN)],
    ids=str,
)
def test_a_backlog_that_cannot_be_passed_is_reported(reason, fault, monkeypatch):
    async def scenario(world):
        if reason == "level":
            state = brokers(world.cluster)[0].node.state
            state.cluster = state.cluster._replace(level=7)
        await send(world, 1)
        await break_store(world, fault)
        await world.send(1, key=lambda _: b"k")
        member = await world.create(order="key" if reason == "order" else "none")
        assert not await member.fetch(wait_ms=3000)
        assert await findings(world, 25) == ["queue_remote_wait"]
        repair_store(world)
        assert await finish(member, 6) == list(range(6))
        assert await findings(world, 10) == []

    monkeypatch.setattr(scanner, "_PASSED_MAX", 4 if reason == "size" else 5)
    simulate(scenario, brokers=1, **SETTINGS)


@pytest.mark.parametrize(("keys_max", "passing"), [(4000, [4001, 4002]), (2500, [4002])])
def test_other_keys_pass_the_ordered_backlog_of_stopped_workers(keys_max, passing, monkeypatch):
    async def scenario(world):
        await world.create(order="key")
        await world.send(4000, key=lambda number: b"%d" % number)
        await start_tiering(world.cluster)
        await world.admin.alter_topic("jobs", config={"local_retention_bytes": 0})
        await until(lambda: logs(world.cluster, "jobs")[0].local_start_offset == 4000)
        await world.admin.alter_topic("jobs", config={"local_retention_bytes": 10**7})
        member = await restart_without_store(world, DOWN)
        await world.send(3, key=[b"3999", b"other", None].__getitem__)
        jobs = await member.fetch(wait_ms=1000)
        assert offsets(jobs) == passing
        await member.ack(jobs)
        repair_store(world)
        done = []
        async with asyncio.timeout(60):
            while 4000 not in done:
                await member.ack(jobs := await member.fetch(1000, 1000))
                assert 3999 in done or 4000 not in offsets(jobs)
                done += offsets(jobs)
        assert sorted(done + passing) == list(range(4003))

    monkeypatch.setattr(service, "_KEYED_BACKLOG_MAX", keys_max)
    simulate(scenario, brokers=1, **SETTINGS | {"tier_local_delay_ms": 3000})


@tiered
async def test_a_queue_that_becomes_ordered_first_reads_the_passed_keys(world):
    await world.send(2, key=lambda _: b"k")
    await abort_one(world)
    local = await break_store(world, DOWN)
    await world.send(2, key=lambda _: b"k")
    member = await world.create()
    assert await finish(member, 1) == [local]
    await world.configure(order="key")
    assert not await member.fetch()
    await world.send(1)
    assert await finish(member, 1) == [local + 2]
    assert await findings(world, 25) == ["queue_remote_wait"]
    repair_store(world)
    await world.status()
    for offset in (0, 1, local + 1):
        jobs = await member.fetch(wait_ms=5000)
        assert offsets(jobs) == [offset]
        await member.ack(jobs)


class OrderedRun:
    """Random events in an ordered queue, with a check of every delivery."""

    def __init__(self, world, seed):
        self.world, self.random, self.keys, self.done = world, Random(seed), [], set()

    async def send(self):
        choices = self.random.choice(([None], [None, None, *range(30)], range(200)))
        drawn = self.random.choices(choices, k=self.random.choice((3, 40, 600)))
        keys = [None if each is None else b"%d" % each for each in drawn]
        await self.world.send(len(keys), key=keys.__getitem__)
        self.keys += keys

    async def work(self):
        member = await self.world.member()
        jobs = await member.fetch(self.random.choice((20, 500)), 1500)
        first = {key: at for at, key in [*enumerate(self.keys)][::-1] if at not in self.done}
        assert self.done.isdisjoint(offsets(jobs))
        assert all(first[job.key] == job.offset for job in jobs if job.key)
        await member.ack(jobs, closing=True)
        member.link.close()
        self.done.update(offsets(jobs))

    async def outage(self):
        repair_store(self.world)
        local = await break_store(self.world, self.random.choice((DOWN, HUNG, SLOW)))
        await self.send()
        await self.random.choice((self.send, self.reset, self.fail_over, self.world.restart))()
        async with asyncio.timeout(10):
            while any(
                not key and at not in self.done for at, key in enumerate(self.keys[local:], local)
            ):
                await self.work()

    async def repair(self):
        repair_store(self.world)
        await asyncio.sleep(2)

    async def fail_over(self):
        await self.world.restart(self.world.leader())

    async def reset(self):
        start = self.random.randrange(len(self.keys))
        await self.world.admin.reset_group(self.world.group, {TopicPartition("jobs", 0): start})
        await self.world.status()
        self.done = set(range(start))


@pytest.mark.parametrize("number", range(sliced(ci=1, full=2)))
def test_jobs_without_a_key_pass_and_keys_keep_their_order_through_random_faults(number):
    async def scenario(world):
        run = OrderedRun(world, seed)
        for _ in range(4):
            await run.send()
        await break_store(world, DOWN)
        await world.create(order="key")
        events = run.send, run.outage, run.repair, run.fail_over, run.reset
        for event in (run.outage, *run.random.choices(events, k=8), run.repair):
            await event()
            await run.work()
        async with asyncio.timeout(300):
            while len(run.done) < len(run.keys):
                await run.work()
        assert (await world.status()).start_offset == len(run.keys)

    seed = chosen_seed() + number
    simulate(scenario, seed=seed, **SETTINGS)


@pytest.mark.parametrize(("passed_max", "passing"), [(10, [10]), (9, [])])
def test_jobs_that_wait_for_unread_keys_count_as_passed(passed_max, passing, monkeypatch):
    async def scenario(world):
        await send(world, 1)
        await break_store(world, DOWN)
        await world.send(5, key=lambda number: b"%d" % number)
        await world.send(1)
        member = await world.create(order="key")
        await asyncio.sleep(2)
        assert await member.drain() == passing
        repair_store(world)
        assert await finish(member, 11 - len(passing)) + passing == list(range(11))

    monkeypatch.setattr(scanner, "_PASSED_MAX", passed_max)
    simulate(scenario, brokers=1, **SETTINGS)


def test_a_job_without_a_key_passes_a_remote_backlog_at_the_limit_of_blocked_jobs(monkeypatch):
    async def scenario(world):
        await send(world, 3, key=lambda _: b"k")
        await world.create(order="key")
        await break_store(world, {})
        member = await restart_without_store(world, DOWN)
        await world.send(2, key=[b"other", None].__getitem__)
        assert await finish(member, 1) == [16]

    monkeypatch.setattr("streambus_broker.queues.state.BLOCKED_MAX", 4)
    simulate(scenario, brokers=1, **SETTINGS)


@tiered
async def test_a_key_that_waits_for_an_expired_backlog_runs_in_order(world):
    await send(world, 1)
    await break_store(world, DOWN)
    await asyncio.sleep(60)
    await world.send(3, key=[b"k", None, b"k"].__getitem__)
    member = await world.create(order="key")
    assert await finish(member, 1) == [6]
    await world.admin.alter_topic("jobs", config={"delay_ms_max": 0, "retention_ms": 59_000})
    await until(lambda: logs(world.cluster, "jobs")[0].earliest_offset == 5)
    for offset in (5, 7):
        jobs = await member.fetch(wait_ms=3000)
        assert offsets(jobs) == [offset]
        await member.ack(jobs)
    assert (await world.status()).totals.expired == 5


@pytest.mark.parametrize("fault", [SLOW, {}], ids=["passed", "not passed"])
def test_a_key_of_the_backlog_keeps_its_lock_in_a_crash_just_after_its_delivery(fault):
    async def scenario(world):
        await world.send(1010)  # the queue looks no further ahead
        await send(world, 1, key=lambda _: b"k")
        await break_store(world, fault)
        await world.send(2, key=[b"k", None].__getitem__)
        await world.create(order="key")
        await asyncio.sleep(20)
        async with client(world, AsyncQueueConsumer, "jobs", group=world.group) as queue:
            [first] = await queue.poll(1, timeout=20)  # the member is now a stored holder
            queue.done(first)
            await asyncio.sleep(3)
            world.cluster.machines[1].sync_delay_s = 0.3
            assert offsets(await queue.poll(2000, timeout=20)) == [*range(1, 1011), 1016]
            world.cluster.machines[1].sync_delay_s = 0
            vars(world.cluster.bucket).update(SLOW)
            other = await world.restart()
            assert not await other.fetch(wait_ms=15_000)
            assert (await world.status()).acquired == 1011

    simulate(scenario, brokers=1, **SETTINGS)


@tiered
async def test_running_jobs_of_a_passed_backlog_keep_their_locks_in_a_restart(world):
    await send(world, 1)
    await break_store(world, SLOW)
    await world.send(1)
    await world.create()
    async with client(world, AsyncQueueConsumer, "jobs", group=world.group) as queue:
        assert offsets(await queue.poll(10, timeout=1)) == [5]
        assert offsets(await queue.poll(10, timeout=20)) == list(range(5))
        vars(world.cluster.bucket).update(DOWN)
        other = await world.restart()
        await asyncio.sleep(5)
        repair_store(world)
        assert not await other.fetch(wait_ms=5000)
        assert (await world.status()).acquired == 6


def test_running_jobs_that_are_stored_as_unread_are_reclaimed():
    settings = GroupSettings().for_queue("queue")
    earlier = QueueState(settings, QueueProgress(0, 0, QueueTotals(0, 0, 0, 0, 0), -1))
    earlier.pass_unread(5)
    progress, [page], _ = earlier.take_changes()
    state, owner = QueueState(settings, progress), object()
    state.load(page)
    assert relock(state, owner, Acknowledgement("jobs", 0, 0, 2, RENEW, 1, -1, None), 0)
    assert state.holds(owner, 0, 1, 2)
    assert not state.available
