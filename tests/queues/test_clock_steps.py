"""A sleep or a step of the clock delays no job."""

import asyncio

import pytest

from streambus_broker.controller.common_time import ClusterClock, TimeRange
from streambus_client import AsyncProducer
from streambus_client.errors import BrokerError
from streambus_protocol import CAPPED_RELEASE
from tests.broker.matrices import diagonal
from tests.queues.raw import DAY_MS, RELEASE, RETURN, offsets, simulate, simulated

HOUR_MS = 3_600_000
either_way = pytest.mark.parametrize("step_ms", [9 * HOUR_MS, -HOUR_MS])


def set_clocks(world, skew_ms, nodes=None):
    for node_id in nodes or world.cluster.machines:
        world.cluster.set_clock(node_id, skew_ms)


async def send(world, skew_ms=0, **options):
    cluster = world.cluster
    async with AsyncProducer(
        cluster.address, random=cluster.random, now_ms=lambda: world.now_ms + skew_ms
    ) as producer:
        await producer.send("jobs", b"x", **options)


async def fetch_at(world, member, due_ms):
    jobs = await member.fetch(wait_ms=25_000)
    assert 0 <= world.now_ms - due_ms < 300
    return jobs


@diagonal
@either_way
@pytest.mark.parametrize("hosts", ["one", "append_time", "processes", "all", "all but the leader"])
def test_waits_that_begin_after_a_step_have_their_length(hosts, step_ms):
    async def scenario(world):
        if hosts == "append_time":
            await world.admin.alter_topic("jobs", config={"message_timestamp_type": hosts})
        member = await world.create(retry_wait_ms=2000)
        others = world.cluster.machines.keys() - {world.leader()}
        set_clocks(world, step_ms, others if hosts == "all but the leader" else None)
        await asyncio.sleep(2 if hosts.startswith("all") else 0)  # for the keepalives
        began_ms = world.now_ms
        await send(world, step_ms, delay_ms=2000)
        for kind, delay_ms in ((RELEASE, -1), (RETURN, 2000)):
            jobs = await fetch_at(world, member, began_ms + 2000)
            began_ms = world.now_ms
            await member.ack(jobs, kind, delay_ms)
        assert await fetch_at(world, member, began_ms + 2000)

    settings = {"host_id": "only"} if hosts == "processes" else {}
    simulate(scenario, brokers=1 if hosts in ("one", "append_time") else 3, **settings)


@pytest.mark.parametrize("brokers", [1, 3])
def test_a_sleep_ends_the_waits_that_it_outlasts_and_no_lock(brokers):
    async def scenario(world):
        member = await world.create()
        await world.send(2)
        running, postponed = await member.fetch()
        await member.ack([postponed], RETURN, HOUR_MS)
        began_ms = world.now_ms
        await send(world, delay_ms=HOUR_MS)
        await send(world, delay_ms=9 * HOUR_MS + 6000)
        set_clocks(world, 9 * HOUR_MS)
        await asyncio.sleep(2)
        assert offsets(await member.fetch()) == [1, 2]
        assert offsets(await fetch_at(world, member, began_ms + 6000)) == [3]
        await member.ack([running])

    simulate(scenario, brokers=brokers)


@pytest.mark.parametrize("brokers", [1, 3])
@pytest.mark.parametrize(("before_ms", "after_ms"), [(0, -30_000), (400 * DAY_MS, 0)])
def test_a_step_back_prolongs_no_wait(brokers, before_ms, after_ms):
    async def scenario(world):
        member = await world.create()
        set_clocks(world, before_ms)
        await asyncio.sleep(2)
        await world.send(1)
        began_ms = world.now_ms
        await member.ack(await member.fetch(), RELEASE, 4000)
        await send(world, before_ms, delay_ms=6000)
        await world.status()
        set_clocks(world, after_ms)
        assert offsets(await fetch_at(world, member, began_ms + 4000)) == [0]
        newcomer = await world.create()  # reads the records only now
        assert offsets(await newcomer.fetch()) == [0]
        for each in (newcomer, member):
            assert offsets(await fetch_at(world, each, began_ms + 6000)) == [1]

    simulate(scenario, brokers=brokers)


@pytest.mark.parametrize("due_by_ms", [0, -HOUR_MS])
def test_a_job_that_is_stamped_during_a_step_back_is_on_time_by_either_clock(due_by_ms):
    async def scenario(world):
        due_ms = world.now_ms + 3000
        set_clocks(world, -HOUR_MS)
        await world.send(1, due_ms=lambda _: due_ms + due_by_ms)
        assert await fetch_at(
            world, await world.create("share", auto_offset_reset="earliest"), due_ms
        )

    simulate(scenario, brokers=1)


@simulated(brokers=1)
async def test_corrected_due_times_outlast_a_restart(world):
    due_ms = world.now_ms + 20_000
    await world.send(1, due_ms=lambda _: due_ms)
    await world.create()
    await asyncio.sleep(2)
    set_clocks(world, -HOUR_MS)
    await asyncio.sleep(3)
    assert await fetch_at(world, await world.restart(), due_ms)


@pytest.mark.parametrize("sent", ["during a jump", "before a start"])
def test_correcting_a_fast_clock_keeps_a_due_time_that_was_right(sent):
    async def scenario(world):
        member = await world.create()
        set_clocks(world, 0 if sent == "before a start" else HOUR_MS)
        await asyncio.sleep(2)
        due_ms = world.now_ms + HOUR_MS + 15_000
        await send(world, delay_ms=HOUR_MS + 15_000)
        assert not await member.fetch(wait_ms=3000)
        if sent == "before a start":
            set_clocks(world, HOUR_MS)
            member = await world.restart()
            assert not await member.fetch(wait_ms=1000)
        set_clocks(world, 0)
        assert not await member.fetch(wait_ms=due_ms - HOUR_MS - world.now_ms + 2000)
        set_clocks(world, HOUR_MS)
        assert await member.fetch(wait_ms=3000)

    simulate(scenario, brokers=1)


@simulated(brokers=1)
async def test_a_step_back_after_a_restart_prolongs_no_stored_wait(world):
    member, due_ms = await world.create(), world.now_ms + 20_000
    await send(world, delay_ms=20_000)
    assert not await member.fetch(wait_ms=3000)
    member = await world.restart()
    assert not await member.fetch(wait_ms=1000)
    set_clocks(world, -HOUR_MS)
    assert await fetch_at(world, member, due_ms)


@pytest.mark.parametrize("restarts", [False, True], ids=["sleep", "downtime"])
@pytest.mark.parametrize("days", [3, 400])
def test_a_doubted_time_limits_a_wait_but_gives_up_no_job(restarts, days):
    async def scenario(world):
        await asyncio.sleep(3)  # the broker stores its time, which the next change syncs
        member = await world.create()
        await send(world)
        set_clocks(world, days * DAY_MS)
        member = await world.restart() if restarts else member
        jobs = await member.fetch(wait_ms=25_000)
        await member.ack(jobs, CAPPED_RELEASE, 5 * DAY_MS)
        assert (await world.status()).waiting == 1
        set_clocks(world, (days + 4) * DAY_MS - 60_000)  # the topic keeps records for a week
        assert offsets(await member.fetch(wait_ms=3000)) == ([0] if days == 3 else [])

    simulate(scenario, brokers=1)


def test_an_outvoted_leader_moves_no_job_that_is_sent_after_a_step():
    steady_s, start_ms = 0, 1000 * DAY_MS
    clock = ClusterClock(lambda: start_ms + steady_s * 1000, lambda: steady_s)
    clock.adopt(TimeRange(start_ms, start_ms, start_ms, True))
    clock.adopt(TimeRange(start_ms - DAY_MS, start_ms - DAY_MS, start_ms, True))
    steady_s, now_ms = 7200, start_ms - DAY_MS + 2 * HOUR_MS
    clock.adopt(TimeRange(now_ms, now_ms, now_ms, True))
    assert clock.steps.setback_since_ms(now_ms) == 0
    assert clock.steps.setback_since_ms(start_ms - 1000) == DAY_MS


@either_way
def test_a_step_that_is_undone_moves_no_due_time(step_ms):
    async def scenario(world):
        due_ms = world.now_ms + 10_000
        await world.send(20_000, due_ms=lambda _: due_ms + DAY_MS)  # too many to move at once
        member = await world.create()
        for skew_ms in (step_ms, 0, DAY_MS):
            await asyncio.sleep(2)
            set_clocks(world, skew_ms)
        assert await fetch_at(world, member, due_ms)
        await asyncio.sleep(1)
        assert not (await world.status()).waiting

    simulate(scenario, brokers=1)


@simulated()
async def test_neither_a_late_keepalive_nor_a_future_timestamp_is_a_step(world):
    member, began_ms = await world.create(), world.now_ms
    await send(world, delay_ms=4000, timestamp_ms=began_ms + 60_000)
    clock = world.cluster.machines[world.leader()].broker.node.time
    clock.adopt(clock.report().shifted(-60_000)._replace(is_confirmed=True))
    assert clock.steps.total_ms == 0
    assert await fetch_at(world, member, began_ms + 4000)


@either_way
def test_both_plausible_times_pass_the_timestamp_limits_and_a_new_queues_start(step_ms):
    async def scenario(world):
        limits = {"timestamp_before_ms_max": 60_000, "timestamp_after_ms_max": 60_000}
        await world.admin.alter_topic("jobs", config=limits)
        set_clocks(world, step_ms)
        for skew_ms in (0, step_ms):
            await send(world, skew_ms)
        for skew_ms in (-DAY_MS, DAY_MS):
            with pytest.raises(BrokerError, match="out of the topic's range"):
                await send(world, skew_ms)
        member = await world.create(auto_offset_reset="by_duration:PT1M")
        assert await member.drain() == [0, 1]

    simulate(scenario, brokers=1)
