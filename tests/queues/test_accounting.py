"""Each job is unfinished, accepted or dead, or else it is counted as expired and reported."""

import asyncio
import itertools
from contextlib import suppress
from random import Random

import pytest

from streambus_broker.status.queues import QueueMonitor
from streambus_client import AsyncConsumer, AsyncProducer, AsyncQueueConsumer, TopicPartition
from streambus_protocol import CreateQueueRequest
from tests.queues.raw import DAY_MS, REJECT, RELEASE, Member, offsets, simulate, simulated
from tests.support.slices import sliced

COMPACTED = {"cleanup_policy": "compact", "max_compaction_lag_ms": 1}
EXPIRED, GIVEN_UP = "queue_records_expired", "queue_records_given_up"


def client(world, kind, *arguments, **options):
    return kind(world.cluster.address, *arguments, random=world.cluster.random, **options)


async def send(world, topic, partition, values):
    async with client(world, AsyncProducer) as producer:
        for number, value in enumerate(values):
            await producer.submit(topic, value, key=b"%d" % (number % 7), partition=partition)


async def purge(world, topic="jobs", partitions=1, pause_s=0):
    await world.admin.delete_topic(topic)
    await asyncio.sleep(pause_s)
    await world.admin.create_topic(topic, partitions=partitions)


async def warnings(world):
    await asyncio.sleep(3)
    found = (await world.admin.cluster_health()).warnings
    return {each.code for each in found if each.code.startswith("queue")}


class Run:
    """Random operations on a queue that starts at the end of a topic younger than itself.

    Attributes:
        owed: The jobs that have no outcome at a worker, including the expired ones.
        logs: For each partition, the job at each offset.
    """

    def __init__(self, world, seed):
        self.world, self.admin, self.random = world, world.admin, Random(seed)
        self.values = (b"%-20d" % number for number in itertools.count())
        self.logs, self.owed, self.accepted, self.rejected = [[]], set(), 0, 0
        self.may_expire = False

    async def send(self):
        partition = self.random.randrange(len(self.logs))
        values = list(itertools.islice(self.values, self.random.choice((3, 40, 2500))))
        await send(self.world, "t", partition, values)
        self.logs[partition] += values
        self.owed.update(values)

    async def work(self, polls=2):
        async with client(self.world, AsyncQueueConsumer, "t", group=self.world.group) as queue:
            while polls and (records := await queue.poll(400, timeout=3)):
                polls -= 1
                for record in records:
                    self.owed.remove(record.value)
                    is_bad = self.random.random() < 0.02
                    (queue.reject if is_bad else queue.done)(record)
                    self.accepted += not is_bad
                    self.rejected += is_bad
                await queue.commit()

    async def add_partition(self):
        self.logs.append([])
        await self.admin.alter_topic("t", partitions=len(self.logs))

    async def purge(self):
        self.logs = [[] for _ in range(self.random.randint(1, 3))]
        self.may_expire |= bool(self.owed)
        await purge(self.world, "t", len(self.logs), self.random.choice((0, 12)))

    async def clean(self):
        config = self.random.choice((COMPACTED, {"retention_ms": 1000}))
        self.may_expire |= bool(self.owed)
        await self.admin.alter_topic("t", config=config)
        await asyncio.sleep(5)
        await self.admin.alter_topic("t", config=dict.fromkeys(config))

    async def reset(self):
        """Move to the end or to the start; the sum then restarts."""
        before, to_end = await self.check(), self.random.random() < 0.5
        found = await self.admin.offsets("t")
        starts = [each.latest if to_end else each.earliest for each in found]
        await self.admin.reset_group(
            self.world.group, {TopicPartition("t", n): at for n, at in enumerate(starts)}
        )
        self.accepted = self.rejected = 0
        self.may_expire |= to_end
        self.owed = {job for log, at in zip(self.logs, starts, strict=True) for job in log[at:]}
        self.owed.update(range(before.unfinished if to_end else 0))  # stand for the skipped jobs

    async def restart(self):
        await self.world.restart(self.random.choice(list(self.world.cluster.machines)))

    async def check(self):
        await asyncio.sleep(1.5)
        queue = await self.admin.describe_queue(self.world.group)
        assert (queue.accepted, queue.given_up) == (self.accepted, self.rejected)
        assert queue.unfinished + queue.expired == len(self.owed)
        if queue.expired:
            assert self.may_expire
            assert EXPIRED in await warnings(self.world)
        return queue


@pytest.mark.parametrize("seed", range(sliced(ci=2, full=6)))
def test_sum_holds_through_retention_compaction_purge_reset_and_added_partitions(seed):
    async def scenario(world):
        run, kind = Run(world, seed), ("queue", "share")[seed % 2]
        await world.create(kind, auto_offset_reset="latest")
        await world.admin.create_topic("t")
        await run.work()
        steps = [run.work, run.add_partition, run.purge, run.clean] * 2 + [run.reset, run.restart]
        for step in run.random.sample(steps, len(steps)):
            await step()
            await run.send()
            await run.check()
        await run.work(polls=1000)
        assert not (await run.check()).unfinished

    simulate(scenario, brokers=1 if seed % 3 else 3, seed=seed, retention_check_ms=1000)


@simulated(brokers=1)
async def test_first_fetch_begins_all_partitions_of_a_topic(world):
    await world.admin.create_topic("t", partitions=2)
    await world.create("share")
    await Member(await world.link(1), world.group, "t").fetch()
    await asyncio.sleep(6)
    await send(world, "t", 1, [b"v"] * 4)
    assert (await world.admin.describe_queue(world.group)).available == 4


@simulated(brokers=1)
async def test_adding_a_topic_does_not_hide_a_partition_that_was_just_added(world):
    await world.create("share")
    await world.admin.alter_topic("jobs", partitions=2)
    await send(world, "jobs", 1, [b"v"] * 4)
    await world.ask(1, CreateQueueRequest(world.group, "share", ("dead",)))
    assert (await world.admin.describe_queue(world.group)).available == 4


@simulated()
async def test_purge_is_counted_although_the_leader_has_failed(world):
    member = await world.create("share")
    await world.send(10)
    await member.ack(await member.fetch(2))
    await member.ack(await member.fetch(1), REJECT)
    await member.ack(await member.fetch(3), RELEASE, DAY_MS)
    world.cluster.kill(leader := world.leader(), power_loss=True)
    await world.admin.delete_topic("jobs")
    world.cluster.start(leader)
    await asyncio.sleep(20)
    assert await warnings(world) == {EXPIRED}
    await world.admin.create_topic("jobs")
    await send(world, "jobs", 0, [b"v"] * 2)
    assert offsets(await (await world.member()).fetch()) == [0, 1]
    assert (await world.status()).totals == (2, 0, 1, 7, 0)


@simulated(brokers=1)
async def test_deleted_topic_is_forgotten_after_the_retention_of_offsets(world):
    await world.create()
    await world.admin.delete_topic("jobs")
    assert not await warnings(world)
    coordinator = world.cluster.machines[1].broker.coordinators.for_group(world.group)
    for retention_ms in (DAY_MS, DAY_MS, 1000, 1000):
        assert not (await world.admin.describe_queue(world.group)).partition_count
        list(coordinator.expire(retention_ms))
    assert world.group not in coordinator.shard.groups


@simulated(brokers=1)
async def test_given_up_records_warn_for_an_hour_or_until_a_redrive(world):
    await world.send(3)
    member = await world.create()
    await member.drain(REJECT)
    assert await warnings(world) == {GIVEN_UP}
    member = await world.restart()
    assert await warnings(world) == {GIVEN_UP}
    monitor, statuses = QueueMonitor(), [(world.group, await world.status())]
    for now_s, count in ((0, 1), (3599, 1), (3600, 0)):
        list(monitor.check(statuses, now_s, world.now_ms))
        assert len(monitor.conditions) == count
    await world.redrive()
    assert not await warnings(world)
    await world.configure(dead_letter_topic="dead")
    await member.drain(REJECT)
    assert not await warnings(world)


def test_create_warns_of_jobs_that_will_not_run(caplog):
    async def scenario(world):
        await world.admin.create_topic("table", config=COMPACTED)
        for topic, start, warning in (
            ("jobs", "latest", None),
            ("jobs", "latest", None),
            ("dead", None, "may skip the records that topic 'dead' already has"),
            ("jobs", "earliest", "keeps its position in topic 'jobs'; `streambus group reset q`"),
            ("table", None, "topic 'table' is compacted"),
        ):
            caplog.clear()
            await world.admin.create_queue("q", topic, start=start)
            assert [warning in each for each in caplog.messages] == [True] * bool(warning)

    simulate(scenario, brokers=1)


@pytest.mark.parametrize("has_joined", [True, False])
@pytest.mark.parametrize("is_purged", [True, False])
def test_consumer_group_reads_later_partitions_from_their_start(has_joined, is_purged):
    async def scenario(world):
        async def read():
            async with client(world, AsyncConsumer, "jobs", group="c", start="latest") as consumer:
                return [each.value for each in await consumer.poll(timeout=5)]

        if has_joined:
            await read()
        else:
            await world.admin.reset_group("c", {TopicPartition("jobs", 0): 0})
        await (
            purge(world, "jobs", 2) if is_purged else world.admin.alter_topic("jobs", partitions=2)
        )
        await send(world, "jobs", 1, [b"new"])
        assert await read() == [b"new"]

    simulate(scenario, brokers=1)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("is_purged", [False, True])
def test_aborted_records_and_markers_do_not_expire(restarts, is_purged):
    async def scenario(world):
        await world.create()
        await world.send(3000)  # the cursor stops before the transactions
        async with client(world, AsyncProducer) as producer:
            for number in range(6):
                with suppress(KeyError):
                    async with producer.transaction() as tx:
                        await tx.send("jobs", b"v")
                        if number % 2:
                            for _ in range(10):  # more than the transaction buffers
                                await tx.send("jobs", bytes(400_000))
                            await asyncio.sleep(1)
                            raise KeyError
        assert (await world.admin.offsets("jobs"))[0].latest > 3009
        if restarts:
            await world.restart()
        await asyncio.sleep(10)
        assert (await world.status()).available == 3003
        await (
            purge(world)
            if is_purged
            else world.admin.alter_topic("jobs", config={"retention_ms": 1, "delay_ms_max": 0})
        )
        await asyncio.sleep(10)
        assert (await world.admin.describe_queue(world.group)).expired == 3003

    simulate(scenario, brokers=1, retention_check_ms=1000)
