"""One wrong clock deletes nothing, neither while it is wrong nor after its correction."""

import asyncio

import pytest

from streambus_broker import broker
from streambus_broker.controller import common_time
from streambus_broker.objects.sealing import LOGS
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer, TopicPartition
from tests.broker.matrices import diagonal
from tests.remote.support import TIERED, start_tiering, tiered_cluster, until, until_remote
from tests.support.simulated_backups import URL
from tests.transactions.test_late_markers import Writer

DAY_MS = 86_400_000
GROUPS = [f"group-{number}" for number in range(12)]
either_way = pytest.mark.parametrize("wrong_ms", [400 * DAY_MS, -400 * DAY_MS])


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr(broker, "EXPIRE_S", 1.0)
    monkeypatch.setattr(common_time, "SETTLE_MS_MAX", 30_000)


def new_cluster(brokers):
    return SimulatedCluster(1, brokers=brokers, retention_check_ms=500)


def admin_of(cluster):
    return AsyncAdmin(cluster.address, random=cluster.random)


def producer_of(cluster):
    now_ms = cluster.simulation.wall_clock_ms
    return AsyncProducer(cluster.address, random=cluster.random, now_ms=now_ms)


async def write(cluster, admin):
    """Give every broker records, offsets and transaction outcomes."""
    for topic in ("create_time", "append_time"):
        await admin.create_topic(topic, partitions=3, config={"message_timestamp_type": topic})
        for partition in range(3):
            async with producer_of(cluster) as producer, producer.transaction() as transaction:
                await transaction.send(topic, b"v", partition=partition)
    for name in GROUPS:
        await admin.reset_group(name, {TopicPartition("create_time", 0): 1})


async def assert_all_kept(cluster, admin):
    await asyncio.sleep(2)
    outcomes = 0
    for machine in cluster.machines.values():
        assert {log.local_start_offset for log in machine.broker.node.logs.values()} == {0}
        for each in await machine.broker.coordinators.all():
            outcomes += sum(e.ended_ms > 0 for e in each.shard.transactions.by_id.values())
    assert outcomes == 6
    for name in GROUPS:
        assert [each.expired for each in (await admin.describe_group(name)).partitions] == [False]


async def skewed(admin):
    warnings = (await admin.cluster_health()).warnings
    return {node for each in warnings if each.code == "clock_skew" for node in each.brokers}


@diagonal
@either_way
@pytest.mark.parametrize(
    ("brokers", "how"),
    [(1, "jump"), (1, "restart"), (2, "start"), (2, "jump"), (3, "start"), (3, "restart")],
)
def test_one_wrong_clock_deletes_nothing(brokers, how, wrong_ms):
    cluster = new_cluster(brokers)
    if how == "start":
        cluster.set_clock(1, wrong_ms)

    async def program():
        await asyncio.sleep(3)
        cluster.set_clock(1, wrong_ms)
        if how == "restart":
            cluster.kill(1)
            await asyncio.sleep(1)
            cluster.start(1)
            await cluster.ready()
        async with admin_of(cluster) as admin:
            await write(cluster, admin)
            await assert_all_kept(cluster, admin)
            if brokers > 1 or how == "jump":
                assert await skewed(admin) == ({1, 2} if (brokers, how) == (2, "start") else {1})
            cluster.set_clock(1, 0)
            await asyncio.sleep(35 if brokers == 1 else 0)
            await assert_all_kept(cluster, admin)
            assert not await skewed(admin)

    cluster.run(program)


def test_a_single_broker_adopts_a_lasting_jump():
    cluster = new_cluster(1)

    async def program():
        async with admin_of(cluster) as admin:
            await write(cluster, admin)
            cluster.set_clock(1, 400 * DAY_MS)
            await assert_all_kept(cluster, admin)
            await asyncio.sleep(35)
            assert all(each.earliest for each in await admin.offsets("create_time"))
            assert not await admin.list_groups()
            assert not await skewed(admin)

    cluster.run(program)


def test_tombstones_expire_only_after_a_jump_has_lasted():
    cluster = new_cluster(1)

    async def program():
        async with admin_of(cluster) as admin, producer_of(cluster) as producer:
            config = {"cleanup_policy": "compact", "max_compaction_lag_ms": 1000}
            await admin.create_topic("t", config=config)
            for key, value in ((b"a", b"v"), (b"a", None), (b"b", b"v")):
                await producer.send("t", value, key=key)
        await asyncio.sleep(4)
        cluster.set_clock(1, 400 * DAY_MS)
        for wait_s, values in ((4, [None, b"v"]), (35, [b"v"])):
            await asyncio.sleep(wait_s)
            async with AsyncConsumer(cluster.address, "t", start="earliest") as consumer:
                assert [each.value for each in await consumer.poll(timeout=3)] == values

    cluster.run(program)


def test_transactional_ids_expire_only_after_a_jump_has_lasted():
    cluster = new_cluster(1)

    async def program():
        async with admin_of(cluster) as admin:
            await admin.create_topic("t")
            await admin.reset_group("creates the coordination log", {})
        writer = Writer(cluster, "t")
        await writer.send(b"v")
        await writer.end(commit=True)
        coordinator = cluster.machines[1].broker.coordinators.for_group("t")
        cluster.set_clock(1, 400 * DAY_MS)
        for wait_s, names in ((4, ["t"]), (35, [])):
            await asyncio.sleep(wait_s)
            assert list(coordinator.shard.transactions.producers) == names

    cluster.run(program)


def test_records_regain_their_timestamps_when_a_clock_that_was_always_behind_is_corrected():
    cluster = new_cluster(1)
    cluster.set_clock(1, -30 * DAY_MS)

    async def program():
        async with admin_of(cluster) as admin, producer_of(cluster) as producer:
            await admin.create_topic("t")
            for age_ms in (8 * DAY_MS, DAY_MS, 0):
                await producer.send(
                    "t", b"v", timestamp_ms=cluster.simulation.wall_clock_ms() - age_ms
                )
            cluster.set_clock(1, 0)
            await asyncio.sleep(35)
            assert (await admin.offsets("t"))[0].earliest == 1

    cluster.run(program)


@either_way
@pytest.mark.parametrize("brokers", [1, 3])
def test_restore_points_keep_the_true_time_when_the_controllers_clock_jumps(brokers, wrong_ms):
    cluster = new_cluster(brokers)

    async def program():
        async with admin_of(cluster) as admin, producer_of(cluster) as producer:
            await admin.create_topic("t")
            await admin.start_backup(URL)
            [controller] = [e for e in cluster.machines.values() if e.broker.quorum.is_controller]
            await until(lambda: controller.broker.conductor.last_ms >= 0)
            controller.set_clock(wrong_ms)
            sent_ms = cluster.simulation.wall_clock_ms()
            await producer.send("t", b"v")
            await asyncio.sleep(5)
            assert 0 <= controller.broker.conductor.last_ms - sent_ms <= 5000

    cluster.run(program)


@either_way
def test_remote_segments_outlast_a_jump_and_are_deleted_with_their_topic(wrong_ms):
    cluster = tiered_cluster(brokers=1)

    async def program():
        async with admin_of(cluster) as admin, producer_of(cluster) as producer:
            await admin.create_topic("t", config=TIERED)
            await start_tiering(cluster)
            await producer.send("t", b"v")
            await until_remote(cluster, "t", 1)
            names = await cluster.bucket.names(LOGS)
            assert names
            for skew_ms in (wrong_ms, 0):
                cluster.set_clock(1, skew_ms)
                await asyncio.sleep(15)
            assert (await admin.offsets("t"))[0].earliest == 0
            assert await cluster.bucket.names(LOGS) == names
            await admin.delete_topic("t")
            await asyncio.sleep(30)
            assert not await cluster.bucket.names(LOGS)

    cluster.run(program)


@pytest.mark.parametrize(
    ("start_days", "expired"),
    [((8, 9), 1), ((1, 2, 8, 9), 1), ((1, 400), 0), ((400, 400), 0), ((400, 0, 401), 0),
     ((400, 1, 401), 0)],
)  # fmt: skip
def test_a_broker_that_only_runs_briefly_expires_by_the_time_of_its_last_run(start_days, expired):
    cluster = new_cluster(1)

    async def program():
        async with admin_of(cluster) as admin, producer_of(cluster) as producer:
            await admin.create_topic("t")
            await producer.send("t", b"v")
            await asyncio.sleep(3)
            for day in start_days:
                cluster.kill(1)
                cluster.set_clock(1, day * DAY_MS)
                cluster.start(1)
                await cluster.ready()
                await asyncio.sleep(3)
            assert (await admin.offsets("t"))[0].earliest == expired

    cluster.run(program)


def test_scrubbing_continues_after_a_clock_was_ahead():
    cluster = SimulatedCluster(1, brokers=1, scrub_interval_ms=1000)

    async def program():
        scrubber = cluster.machines[1].broker.scrubber
        for skew_ms in (400 * DAY_MS, 0):
            cluster.set_clock(1, skew_ms)
            await asyncio.sleep(5)
            age_ms = cluster.simulation.wall_clock_ms() + skew_ms - scrubber.last_completed_ms
            assert 0 <= age_ms < 5000

    cluster.run(program)
