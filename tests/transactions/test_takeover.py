"""The coordinator aborts the transaction of a removed group member, and no other."""

import asyncio
from dataclasses import replace
from random import Random

import pytest

from streambus_broker.config.features import Feature
from streambus_broker.coordinators.entries import State
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer, Retry
from streambus_protocol import COORDINATION_TOPIC, coordination_partition
from tests.cluster.calm import ScriptedCluster, fault_free_shape
from tests.support.slices import sliced
from tests.upgrades.releases import two_releases

PADDING = b" " * 200  # fills a batch, which is then sent before the commit


class Pipeline(ScriptedCluster):
    """Workers copy numbers from ``in`` to ``out``, which a reader follows."""

    def __init__(self, seed=1, count=4, timeout_ms=3_600_000):
        super().__init__(seed, replace(fault_free_shape(), transaction_timeout_ms=timeout_ms))
        self.random = Random(seed)
        self.count = count
        self.seen, self.handled, self.workers = [], [], []
        self.released = False

    def client(self, kind, *arguments, **options):
        random = Random(self.random.random())
        return kind(self.hosts.bootstrap, *arguments, random=random, **options)

    def producer(self):
        return self.client(AsyncProducer, batch_bytes_max=100, now_ms=self.simulation.wall_clock_ms)

    def member(self, **options):
        return self.client(AsyncConsumer, "in", group="g", start="earliest", **options)

    def play(self, script):
        async def main():
            await self.ready()
            async with self.client(AsyncAdmin) as admin, self.producer() as producer:
                await admin.create_topic("in", partitions=2)
                await admin.create_topic("out", partitions=1)
                for number in range(self.count):
                    await producer.send("in", b"%d" % number, partition=number % 2)
            self.spawn(self._read)
            try:
                await script()
            finally:
                for each in self.workers:
                    each.kill()

        self.run(main)

    def spawn(self, main):
        number = len(self.workers) + 1
        self.workers.append(self.simulation.process(f"worker {number}", f"10.0.1.{number}"))
        self.workers[-1].start(main)
        return self.workers[-1]

    async def _read(self):
        async with self.client(AsyncConsumer, "out", start="earliest") as reader:
            async for record in reader:
                self.seen.append(int(record.value))

    def worker(self, *, stalls=False, **options):
        async def copy(record, tx):
            self.handled.append(int(record.value))
            await tx.send("out", record.value + PADDING)
            if stalls:
                await self.until(lambda: self.released, "the release", 100)

        async def main():
            async with self.producer() as producer, self.member(**options) as consumer:
                await consumer.transform(copy, producer, max_records=2, retry=Retry(1))

        return self.spawn(main)

    async def stalled_worker(self, **options):
        worker = self.worker(stalls=True, **options)
        await self.until(self.is_blocked, "an open transaction")
        return worker

    def is_blocked(self):
        return all(each.node.logs["out", 0].transactions.open for each in self.hosts.all)

    def coordinator(self):
        partitions = self.controller().node.state.topics[COORDINATION_TOPIC].partitions
        return self.hosts.hosts[partitions[coordination_partition("g")].leader]

    def shard(self):
        return self.coordinator().broker.coordinators.for_group("g").shard

    async def copied_once(self, within_s):
        await self.until(lambda: len(self.seen) >= self.count, "all copies", within_s)
        await asyncio.sleep(0.5)
        assert sorted(self.seen) == list(range(self.count))


@pytest.mark.parametrize("name", [None, "static"])
def test_readers_do_not_wait_behind_a_killed_worker(name):
    pipeline = Pipeline()

    async def script():
        (await pipeline.stalled_worker(member_name=name)).kill()
        pipeline.worker(member_name=name)
        await pipeline.copied_once(within_s=1 if name else 2.5)

    pipeline.play(script)


@pytest.mark.parametrize("delay_s", [-4, 0, 1.6])
def test_a_new_coordinator_aborts_even_without_a_successor(delay_s):
    """The coordinator is isolated ``delay_s`` after the worker's death."""
    pipeline = Pipeline()

    async def script():
        worker, host = await pipeline.stalled_worker(), pipeline.coordinator()
        others = [each for each in pipeline.hosts.all if each is not host]
        pipeline.simulation.loop.call_later(max(0, -delay_s), worker.kill)
        await asyncio.sleep(delay_s)
        for other in others:
            pipeline.simulation.network.partition(host.name, other.name)
        await pipeline.until(
            lambda: not any(each.node.logs["out", 0].transactions.open for each in others),
            "the abort",
        )
        assert not worker.alive
        assert not pipeline.seen

    pipeline.play(script)


def test_a_live_transaction_survives_rebalances_and_a_failover():
    pipeline = Pipeline()

    async def script():
        await pipeline.stalled_worker()
        other = pipeline.worker()
        await asyncio.sleep(2)
        other.kill()
        await asyncio.sleep(2)
        pipeline.hosts.kill(pipeline.coordinator(), power_loss=False)
        pipeline.worker()
        await asyncio.sleep(13)
        pipeline.released = True
        await pipeline.copied_once(within_s=3)
        assert sorted(pipeline.handled) == [0, 1, 2, 3]

    pipeline.play(script)


def test_a_paused_worker_is_fenced_and_protected_again_after_rejoining():
    pipeline = Pipeline()

    async def script():
        worker = await pipeline.stalled_worker()
        worker.pause()
        await pipeline.until(lambda: not pipeline.is_blocked(), "the abort", 11)
        pipeline.released = True
        worker.resume()
        await pipeline.copied_once(within_s=5)
        pipeline.released = False
        async with pipeline.producer() as producer:
            await producer.send("in", b"4")
        await pipeline.until(pipeline.is_blocked, "another transaction")
        worker.kill()
        await pipeline.until(lambda: not pipeline.is_blocked(), "another abort", 2)

    pipeline.play(script)


@pytest.mark.parametrize("seed", range(sliced(ci=1, full=2)))
def test_kills_at_random_moments_block_lose_and_repeat_nothing(seed):
    pipeline = Pipeline(seed, count=80)

    async def script():
        for _ in range(8):
            pipeline.handled.clear()
            worker = pipeline.worker(member_name="static")
            await pipeline.until(lambda: pipeline.handled, "a record", step_s=0.002)
            await asyncio.sleep(pipeline.random.uniform(0, 0.06))
            worker.kill()
        assert pipeline.coordinator().broker.coordinators.markers.ended[State.ABORTED]
        pipeline.worker(member_name="static")
        await pipeline.copied_once(within_s=5)

    pipeline.play(script)


@pytest.mark.parametrize("has_consumer", [True, False])
def test_a_shared_producer_loses_nothing_when_another_consumer_leaves(has_consumer):
    pipeline = Pipeline(count=2)

    async def script():
        async with pipeline.producer() as producer, pipeline.member() as first:
            async with producer.transaction(first) as tx:
                assert await first.poll(1, timeout=10)
                await tx.send("out", b"0")
            tx._core._default_coordinator = coordination_partition("g")
            async with pipeline.member() as second:
                await second.poll(timeout=1)
                async with producer.transaction(second if has_consumer else None) as tx:
                    await tx.send("out", b"1" + PADDING)
                    await pipeline.until(pipeline.is_blocked, "an open transaction")
                    await first.close()
                    await asyncio.sleep(2)
        await pipeline.copied_once(within_s=1)

    pipeline.play(script)


def test_a_block_that_began_before_its_consumer_joined_is_bound():
    pipeline = Pipeline()

    async def work():
        async with pipeline.producer() as producer:
            async with producer.transaction() as tx:  # leaves an unbound producer id
                await tx.send("in", b"9")
            async with pipeline.member() as consumer, producer.transaction(consumer) as tx:
                assert await consumer.poll(1, timeout=10)
                await tx.send("out", b"9" + PADDING)
                await asyncio.sleep(100)

    async def script():
        worker = pipeline.spawn(work)
        await pipeline.until(pipeline.is_blocked, "an open transaction")
        worker.kill()
        await pipeline.until(lambda: not pipeline.is_blocked(), "the abort", 2)

    pipeline.play(script)


def test_a_killed_replay_blocks_readers_only_for_its_session():
    pipeline = Pipeline(count=1)

    async def fail(record):
        raise ValueError(record.value)

    async def work():
        async with pipeline.member() as consumer:
            await consumer.run(fail, retry=Retry(1), dead_letters="out")

    async def replay():
        async with pipeline.client(AsyncAdmin) as admin:
            await admin.replay_dead_letters("g", "out")

    def is_open():
        return any(each.node.logs["in", 0].transactions.open for each in pipeline.hosts.all)

    async def script():
        worker = pipeline.spawn(work)
        await pipeline.copied_once(within_s=10)
        worker.kill()
        process = pipeline.spawn(replay)
        await pipeline.until(is_open, "the replay's write", step_s=0.0001)
        process.kill()
        await asyncio.sleep(2)
        assert is_open()
        await pipeline.until(lambda: not is_open(), "the abort", 9)

    pipeline.play(script)


def test_before_an_upgrade_is_final_the_timeout_aborts():
    pipeline = Pipeline(timeout_ms=5000)

    async def script():
        (await pipeline.stalled_worker()).kill()
        pipeline.worker()
        await pipeline.copied_once(within_s=7)
        assert not pipeline.shard().transactions.bindings

    with two_releases(Feature.BOUND_PRODUCERS.level - 1):
        pipeline.play(script)
