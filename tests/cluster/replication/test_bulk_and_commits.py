"""Commits do not wait behind a reassignment or a busy partition, and those still make progress."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from streambus_broker.controller.commands import CreateTopic
from streambus_broker.partitions import response_shares
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncProducer, TopicPartition
from tests.broker.matrices import diagonal

KB, MB = 1_000, 1_000_000


class Site:
    """Broker 1 leads everything. Broker 3 follows "quiet" over the link under test."""

    def __init__(self):
        self.cluster = SimulatedCluster(1, memtable_bytes=256 * MB)
        self.network = self.cluster.simulation.network
        self.leader = self.cluster.machines[1]
        self.follower = self.cluster.machines[3]

    def run(self, script):
        async def program():
            await self.create("quiet", (1, 3))
            await script()

        self.cluster.run(program, limit_s=120)

    async def create(self, topic, replicas, partitions=1, **config):
        brokers = [each.broker for each in self.cluster.machines.values()]
        controller = next(each for each in brokers if each.quorum.is_controller)
        topic_id = topic.encode().ljust(16)
        layout = (replicas,) * partitions
        await controller.quorum.propose(
            CreateTopic(topic, topic_id, partitions, len(replicas), config, 100, assignments=layout)
        )
        await asyncio.sleep(0.5)

    def link(self, bytes_per_s, round_trip_s=0.0):
        self.network.limit_bandwidth([(self.leader.name, self.follower.name)], bytes_per_s)
        self.network.set_distance(self.leader.name, self.follower.name, round_trip_s)

    def producer(self, **options):
        return AsyncProducer(self.cluster.address, random=self.cluster.random, **options)

    def copied_bytes(self, topic, partition=0):
        return self.follower.broker.node.replica(topic, partition).stored.log.end_position

    async def fill(self, topic, total_bytes, partitions=1, batch_bytes=100 * KB):
        async with self.producer(acks=1) as producer:
            for number in range(total_bytes // batch_bytes):
                await producer.send(topic, bytes(batch_bytes), partition=number % partitions)
        await asyncio.sleep(0.5)

    async def move(self, topic, partitions=1):
        """Add a replica on the follower to each partition; return how long that took."""
        began_s = self.cluster.now_s
        async with AsyncAdmin(self.cluster.address, random=self.cluster.random) as admin:
            await admin.reassign({TopicPartition(topic, p): [1, 2, 3] for p in range(partitions)})
        replicas = [self.leader.broker.node.replica(topic, p) for p in range(partitions)]
        while not all(3 in each.record.in_sync for each in replicas):
            await asyncio.sleep(0.01)
        return self.cluster.now_s - began_s

    @asynccontextmanager
    async def sending(self, topic, size_bytes, pause_s, partitions=(0,), acks="all"):
        """Send to each partition from a client of its own; yield the list of the sends' times."""

        async def send(partition):
            async with self.producer(acks=acks) as producer:
                while is_running:
                    began_s = self.cluster.now_s
                    await producer.send(topic, bytes(size_bytes), partition=partition)
                    times_s.append(self.cluster.now_s - began_s)
                    await asyncio.sleep(began_s + pause_s - self.cluster.now_s)

        is_running = True
        times_s = []
        tasks = [asyncio.create_task(send(each)) for each in partitions]
        yield times_s
        is_running = False
        await asyncio.gather(*tasks)

    def quiet(self):
        return self.sending("quiet", 100, 0.007)


def test_commits_do_not_wait_for_a_reassignment():
    site = Site()

    async def script():
        await site.create("old", (1, 2), partitions=4)
        await site.fill("old", 40 * MB, partitions=4)
        site.link(200 * MB)
        async with site.quiet() as times_s:
            took_s = await site.move("old", partitions=4)
        assert max(times_s) < 0.025  # a full response takes 40 ms
        assert took_s < 0.4

    site.run(script)


def test_pause_of_the_follower_is_not_followed_by_a_large_response():
    site = Site()

    async def script():
        await site.create("old", (1, 2))
        await site.fill("old", 20 * MB)
        site.link(200 * MB)
        moving = asyncio.create_task(site.move("old"))
        sessions = site.leader.broker.node.fetch_sessions
        steps = []
        while not moving.done():
            before = sessions.sent_bytes
            await asyncio.sleep(0.001)
            if sessions.sent_bytes > before:
                steps.append(sessions.sent_bytes - before)
                if len(steps) == 3:
                    site.cluster.pause(3)
                    await asyncio.sleep(0.08)
                    site.cluster.resume(3)
        assert len(steps) > 3
        assert max(steps) < 1.1 * MB

    site.run(script)


def test_reassignment_finishes_while_its_partition_gets_more_than_the_share(monkeypatch):
    monkeypatch.setattr(response_shares, "_BACKLOG_BYTES_MIN", 20 * KB)
    monkeypatch.setattr(response_shares, "_BACKLOG_BYTES_PER_S", 2 * MB)
    site = Site()

    async def script():
        await site.create("old", (1, 2))
        await site.fill("old", MB, batch_bytes=10 * KB)
        for node_id in (2, 3):
            site.network.set_distance(site.leader.name, site.cluster.machines[node_id].name, 0.01)
        async with site.sending("old", 10 * KB, 0.002, acks=1) as sends, asyncio.timeout(2.0):
            took_s = await site.move("old")
        assert len(sends) * 10 * KB / took_s > 4 * MB

    site.run(script)


def test_distant_reassignment_keeps_its_rate():
    site = Site()

    async def script():
        await site.create("old", (1, 2))
        await site.fill("old", 40 * MB)
        site.link(1000 * MB, round_trip_s=0.08)
        async with site.quiet():
            took_s = await site.move("old")
        assert took_s < 1.5  # 1 MiB in each round trip would take 3.2 s

    site.run(script)


def test_throttled_reassignment_keeps_to_its_rate():
    site = Site()

    async def script():
        await site.create("old", (1, 2), partitions=2)
        await site.fill("old", 8 * MB, partitions=2)
        async with AsyncAdmin(site.cluster.address, random=site.cluster.random) as admin:
            await admin.alter_cluster({"replication_throttle_bytes_per_s": 2 * MB})
        async with site.sending("quiet", 100, 0.05):
            took_s = await site.move("old", partitions=2)
        assert 2.8 < took_s < 4.5

    site.run(script)


def test_reassignment_leaves_half_of_a_slow_link_to_a_busy_partition():
    site = Site()

    async def script():
        await site.create("old", (1, 2), partitions=10)
        await site.create("busy", (1, 3))
        await site.fill("old", 20 * MB, partitions=10)
        site.link(10 * MB)
        async with site.sending("busy", 50 * KB, 0.004, acks=1):
            await asyncio.sleep(0.5)
            before = site.copied_bytes("busy")
            took_s = await site.move("old", partitions=10)
            rate = (site.copied_bytes("busy") - before) / took_s
        assert rate > 4 * MB
        assert took_s < 6.0

    site.run(script)


@pytest.mark.parametrize(
    ("round_trip_s", "quiet_s_max", "rate_min"),
    [(0.0, 0.1, 27 * MB), (0.04, 0.5, 22 * MB)],
    ids=["near", "far"],
)
def test_saturated_link_stays_full_and_carries_quiet_records(round_trip_s, quiet_s_max, rate_min):
    site = Site()

    async def script():
        await site.create("busy", (1, 3), partitions=8)
        site.link(30 * MB, round_trip_s)
        async with site.sending("busy", 100 * KB, 0.02, range(8), acks=1):
            await asyncio.sleep(1.0)
            before = [site.copied_bytes("busy", each) for each in range(8)]
            began_s = site.cluster.now_s
            async with site.quiet() as times_s:
                await asyncio.sleep(1.0)
            took_s = site.cluster.now_s - began_s
            rates = [(site.copied_bytes("busy", p) - before[p]) / took_s for p in range(8)]
        assert max(times_s) < quiet_s_max
        assert sum(rates) > rate_min
        assert min(rates) > 0.5 * max(rates)

    site.run(script)


def test_batches_larger_than_a_response_pass_constant_quiet_traffic():
    site = Site()

    async def script():
        await site.create("old", (1, 2))
        await site.create("large", (1, 3))
        await site.create("small", (1, 3), partitions=4)
        await site.fill("old", 2700 * KB, batch_bytes=900 * KB)
        site.link(5 * MB)
        async with (
            site.sending("small", 100, 0.02, range(4), acks=1),
            site.quiet() as quiet_s,
            site.sending("large", 900 * KB, 0.0) as large_s,
        ):
            await asyncio.sleep(0.5)
            took_s = await site.move("old")
        assert took_s < 2.0
        assert max(large_s) < 0.6
        assert max(quiet_s) < 0.45  # two responses of one batch each

    site.run(script)


@diagonal
@pytest.mark.parametrize("acks", [1, "all"])
@pytest.mark.parametrize("cause", ["distance", "slow sync"])
def test_move_to_the_slowest_replica_finishes_while_writes_never_pause(cause, acks):
    site = Site()

    async def script():
        await site.create("old", (1, 2))
        await site.fill("old", MB)
        if cause == "slow sync":
            site.follower.sync_delay_s = 0.03
        else:
            site.link(2 * MB, round_trip_s=0.08)
        async with site.sending("old", 12 * KB, 0.02, acks=acks) as times_s:
            await asyncio.sleep(0.01)
            async with site.sending("old", 100, 0.01, acks=1), asyncio.timeout(8.0):
                await site.move("old")
        assert max(times_s) < 0.4

    site.run(script)


def test_distant_follower_returns_while_writes_never_pause():
    site = Site()

    async def script():
        await site.create("busy", (1, 2, 3))
        replica = site.leader.broker.node.replica("busy", 0)
        site.link(100 * MB, round_trip_s=0.08)
        async with site.sending("busy", 100, 0.02), asyncio.timeout(20.0):
            site.cluster.kill(3)
            while 3 in replica.record.in_sync:
                await asyncio.sleep(0.1)
            site.cluster.start(3)
            while 3 not in replica.record.in_sync:
                await asyncio.sleep(0.1)

    site.run(script)


def test_commits_do_not_wait_for_a_copy_that_is_far_behind():
    site = Site()

    async def script():
        await site.create("old", (1, 2))
        await site.fill("old", 6 * MB)
        site.link(MB)
        async with site.sending("old", 100, 0.05) as times_s:
            assert await site.move("old") > 5.0
        assert max(times_s) < 0.05

    site.run(script)
