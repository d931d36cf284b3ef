"""``transform`` copies each record once and in order while brokers, networks and workers fail."""

import asyncio

from streambus_client import AsyncProducer, Retry
from tests.coordinators.scenario import _TIMEOUTS, Worker
from tests.transactions.scenario import OUTPUT, CopyScenario
from tests.transactions.transfers import DeliberateAbortError


class Transformer(Worker):
    """A worker whose handler is sometimes slow, and fails before or after its send."""

    async def _read(self, consumer, random):
        scenario = self._scenario

        async def misbehave():
            if random.random() < 0.03:
                await asyncio.sleep(random.random() * 0.2 * scenario.pace.scale)
            if random.random() < 0.03:
                scenario.work["failed attempts"] += 1
                raise DeliberateAbortError

        async def copy(record, tx):
            scenario.handled[record.partition, record.offset] += 1
            self._record_acked_commits()
            await misbehave()
            await tx.send(OUTPUT, b"%d" % record.offset, partition=record.partition)
            await misbehave()

        async with AsyncProducer(
            scenario.hosts.bootstrap, random=random, delivery_timeout_ms=10_000,
            now_ms=scenario.simulation.wall_clock_ms, batch_bytes_max=200, **_TIMEOUTS,
        ) as producer:  # fmt: skip
            while not scenario.stopping:
                scenario.simulation.loop.call_later(random.expovariate(1 / 3), consumer.stop)
                await consumer.transform(
                    copy,
                    producer,
                    retry=Retry(100, wait_ms=5),
                    stop_timeout=random.choice((0, None)),
                    max_records=random.choice((3, 1000)),
                )


class TransformScenario(CopyScenario):
    worker = Transformer


def test_each_record_is_transformed_once_and_in_order():
    outcomes = [TransformScenario(seed, 5.0).run() for seed in range(3)]
    assert sum(outcome.work["failed attempts"] for outcome in outcomes) > 10
