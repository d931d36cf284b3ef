"""`Admin` and the metrics give the same account of a group's progress, on any broker."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from streambus_broker.coordinators.end_offsets import LAG_REFRESH_INTERVAL_S
from streambus_broker.http.metrics.groups import group_metrics
from streambus_broker.http.metrics.queues import queue_metrics
from streambus_broker.network.steps import run_to_completion
from streambus_client import AsyncConsumer, AsyncProducer, TopicPartition
from tests.links.sites import COMPACTED, TOPIC, Site, send_now
from tests.support.slices import sliced

GROUP = "billing"
DAY_S = 86_400
SAMPLED_S = 2 * LAG_REFRESH_INTERVAL_S + 1


def brokers(site):
    return {number: each.broker for number, each in site.machines.items() if each.broker}


@asynccontextmanager
async def connected(site):
    """Open the site's clients, with the simulation's clock."""
    clock = site.simulation.wall_clock_ms
    async with (
        site.connected(),
        AsyncProducer(site.address, random=site.random, now_ms=clock) as site.producer,
    ):
        site.admin._now_ms = clock
        yield


def scrape(site):
    found = {}
    for broker in brokers(site).values():
        for collect in (group_metrics, queue_metrics):
            for family in run_to_completion(collect(broker)):
                for sample in family.samples:
                    name = sample.name.split("_", 2)[2]
                    found[name] = sample.labels.get("cause", sample.value)
    return found


def coordinator(site):
    [number] = [n for n, each in brokers(site).items() if list(each.coordinators.groups())]
    return number


async def account(site):
    """The group's description, once the metrics are known to agree with it."""
    group, metrics = await site.admin.describe_group(GROUP), scrape(site)
    assert metrics["lag_sum"] == group.lag
    assert metrics["lag_seconds"] == pytest.approx(group.lag_ms / 1000, abs=2)
    assert metrics["waiting_seconds"] == pytest.approx(group.waiting_ms / 1000, abs=2)
    assert metrics.get("lag_cause") == group.cause
    assert metrics["stalled"] == group.stalled
    return group


def member(site, **options):
    options = {"start": "earliest", "commit": "manual", "random": site.random} | options
    return AsyncConsumer(site.address, TOPIC, group=GROUP, **options)


async def write_at(site, timestamp_ms, count=1):
    for _ in range(count):
        await site.producer.send(TOPIC, b"v", partition=0, timestamp_ms=timestamp_ms)


@pytest.fixture(params=["local replica", "remote leader"])
def run(request):
    """Run a scenario, with a group at offset 0 whose coordinator has a replica, or has none."""

    def run(scenario, ci_brokers=1 if request.param == "local replica" else 2):
        site = Site(0, brokers=sliced(ci=ci_brokers, full=3))

        async def program():
            async with connected(site):
                await site.admin.create_topic(TOPIC, partitions=1)
                await site.commit(GROUP, 0)
                if request.param == "remote leader":
                    leader = min(site.machines.keys() - {coordinator(site)})
                    await site.admin.reassign({TopicPartition(TOPIC, 0): [leader]})
                await asyncio.sleep(SAMPLED_S)
                await scenario(site)

        site.run(program)

    return run


def test_a_stopped_group_keeps_its_times_with_a_new_coordinator(run):
    async def scenario(site):
        assert (await account(site)).cause is None
        await site.write(b"a", b"b")
        await asyncio.sleep(40)
        group = await account(site)
        assert (group.lag, group.cause, group.stalled) == (2, "no_members", False)
        former = coordinator(site)
        site.kill(former)
        await asyncio.sleep(SAMPLED_S)
        assert coordinator(site) != former
        site.start(former)
        await asyncio.sleep(SAMPLED_S)
        group = await account(site)
        assert group.lag_ms == group.waiting_ms >= (40 + 2 * SAMPLED_S) * 1000

    run(scenario, ci_brokers=3)


def test_a_member_that_hangs_on_its_first_record_is_stalled(run):
    async def scenario(site):
        await site.admin.delete_group(GROUP)
        await site.write(b"a", b"b")
        async with member(site) as consumer:
            assert await consumer.poll(max_records=1, timeout=20)
            await asyncio.sleep(SAMPLED_S)
            assert not (await account(site)).stalled
            await asyncio.sleep(50)
            group = await account(site)
            assert (group.lag, group.cause, group.stalled) == (2, "hanging", True)

    run(scenario)


def test_a_paused_partition_is_named_until_it_is_resumed(run):
    async def scenario(site):
        async with member(site) as consumer:
            assert not await consumer.poll(timeout=5)
            await consumer.pause()
            await site.write(b"a", b"b")
            assert not await consumer.poll(timeout=70)
            assert (await account(site)).cause == "paused"
            await consumer.resume()
            await asyncio.sleep(LAG_REFRESH_INTERVAL_S)
            assert (await account(site)).cause != "paused"

    run(scenario)


def test_offsets_that_compaction_removed_have_no_age(run):
    async def scenario(site):
        await site.admin.alter_topic(TOPIC, config=COMPACTED)
        await site.write(b"former")
        await asyncio.sleep(100)
        await site.write(b"latest")
        written_s = site.now_s
        while await site.values() != [b"latest"]:
            await asyncio.sleep(LAG_REFRESH_INTERVAL_S)
        await asyncio.sleep(SAMPLED_S)
        age_ms = (site.now_s - written_s) * 1000
        assert (await account(site)).lag_ms == pytest.approx(age_ms, abs=1000)

    run(scenario)


def test_a_replay_of_history_after_a_quiet_time_is_not_stalled(run):
    async def scenario(site):
        async with member(site) as consumer:
            assert not await consumer.poll(timeout=70)
            await write_at(site, site.simulation.wall_clock_ms() - DAY_S * 1000, count=10)
            for _ in range(7):
                await asyncio.sleep(LAG_REFRESH_INTERVAL_S + 1)
                group = await account(site)
                assert not group.stalled
                assert group.lag_ms >= DAY_S * 1000
                assert group.waiting_ms < 30_000
                consumer.done((await consumer.poll(max_records=1, timeout=20))[0])
                await consumer.commit()

    run(scenario)


def test_a_future_timestamp_counts_from_its_arrival(run):
    async def scenario(site):
        await write_at(site, site.simulation.wall_clock_ms() + DAY_S * 1000)
        await asyncio.sleep(SAMPLED_S)
        assert (await account(site)).lag_ms == pytest.approx(SAMPLED_S * 1000, abs=1000)

    run(scenario)


def test_an_open_transaction_has_an_age_and_leaves_no_lag_if_it_aborts(run):
    async def scenario(site):
        async with site.aborted(b"a"):
            await asyncio.sleep(SAMPLED_S)
            group = await account(site)
            assert (group.lag, group.cause, group.stalled) == (1, "open_transaction", False)
            assert group.lag_ms >= SAMPLED_S * 1000
        await asyncio.sleep(SAMPLED_S)
        group = await account(site)
        assert (group.lag, group.lag_ms, group.cause) == (0, 0, None)
        async with site.producer.transaction() as transaction:
            await send_now(transaction, b"b")
        await asyncio.sleep(SAMPLED_S)
        assert (await account(site)).lag_ms < (SAMPLED_S + 2) * 1000

    run(scenario)


def test_deleted_records_are_no_lag(run):
    async def scenario(site):
        await write_at(site, site.simulation.wall_clock_ms() - DAY_S * 1000, count=2)
        await site.write(b"c")
        await asyncio.sleep(SAMPLED_S)
        assert (await account(site)).lag == 3
        await site.admin.alter_topic(TOPIC, config={"retention_ms": "1h"})
        while not (await site.admin.offsets(TOPIC))[0].earliest:
            await asyncio.sleep(LAG_REFRESH_INTERVAL_S)
        await asyncio.sleep(SAMPLED_S)
        group = await account(site)
        assert group.lag == 1
        assert group.lag_ms < 3_600_000

    run(scenario)


def test_a_job_is_available_only_from_its_delivery_time():
    site = Site(0)

    async def program():
        async with connected(site):
            await site.admin.create_topic(TOPIC, partitions=1)
            await site.admin.create_queue(GROUP, [TOPIC])
            await site.producer.send(TOPIC, b"later", delay_ms=40_000)
            await asyncio.sleep(30)
            group = await site.admin.describe_group(GROUP)
            assert (group.lag, group.cause, group.waiting_ms) == (1, "delayed", 0)
            assert scrape(site)["available_age_seconds"] == 0
            [leader] = [n for n, each in brokers(site).items() if list(each.queues.statuses())]
            await asyncio.sleep(20)
            site.kill(leader)
            await asyncio.sleep(30)
            group = await site.admin.describe_group(GROUP)
            assert group.cause == "no_members"
            assert group.waiting_ms == pytest.approx(40_000, abs=2000)
            assert scrape(site)["available_age_seconds"] == pytest.approx(40, abs=2)

    site.run(program)
