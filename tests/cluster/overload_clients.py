"""The client processes of the overload drill. Each runs until it is killed."""

import asyncio
import logging
import multiprocessing
import random
import time
from contextlib import AsyncExitStack
from itertools import count, product

import confluent_kafka

from streambus_client import AsyncConsumer, AsyncProducer, AsyncQueueConsumer

CONTEXT = multiprocessing.get_context("spawn")
BUSY, QUIET, PARTITIONS = "busy", "quiet", 60
GROUPS = ("native", "classic", "consumer")
VALUE = random.Random(1).randbytes(1000)
BURST = 100


class Load:
    """The records that one process has to produce, and their outcomes."""

    def __init__(self):
        self.offered, self.sent, self.acknowledged, self.failed = (
            CONTEXT.RawValue("q") for _ in range(4)
        )

    def take(self):
        """Claim the next `BURST` records, if they are due."""
        is_due = self.sent.value < self.offered.value
        self.sent.value += BURST * is_due
        return is_due

    def record(self, error, _record=None):
        (self.failed if error else self.acknowledged).value += 1

    def is_drained(self):
        return self.acknowledged.value + self.failed.value == self.sent.value


class Members:
    """The partitions that a group's members own, how often those changed, and the records read."""

    def __init__(self):
        self.owned = CONTEXT.RawArray("q", 2)
        self.changes, self.read = CONTEXT.RawValue("q"), CONTEXT.RawValue("q")

    def callback(self, member, sign):
        """A callback for assigned (1) or revoked (-1) partitions, which are its last argument."""

        def change(*arguments):
            self.owned[member] += sign * len(arguments[-1])
            self.changes.value += 1

        return change

    def is_balanced(self):
        return list(self.owned) == 2 * [PARTITIONS // 2]


def produce_with_kafka(brokers, load):
    settings = {"bootstrap.servers": brokers, "log_level": 0}
    kinds = [{"acks": 1}, {"enable.idempotence": True}, {}, {}, {}, {}]
    producers = [confluent_kafka.Producer(settings | each) for each in kinds]
    keys = count()
    while True:
        for producer in producers:
            if len(producer) < 5_000 and load.take():
                for _ in range(BURST):
                    producer.produce(BUSY, VALUE, b"%d" % next(keys), on_delivery=load.record)
            producer.poll(0)
        time.sleep(0.005)


def produce_natively(brokers, load):
    logging.disable(logging.WARNING)  # about slow responses

    async def send(producer, partition):
        while True:
            if not load.take():
                await asyncio.sleep(0.1)
                continue
            await (await producer.submit_many(BUSY, [VALUE] * BURST, partition=partition))
            load.acknowledged.value += BURST

    async def main():
        async with AsyncProducer(brokers) as safe, AsyncProducer(brokers, acks=1) as fast:
            await asyncio.gather(*(send(e, n) for e in (safe, fast) for n in range(PARTITIONS)))

    asyncio.run(main())


def consume_with_kafka(brokers, groups):
    consumers = []
    for protocol, n in product(GROUPS[1:], range(2)):
        settings = {"bootstrap.servers": brokers, "group.id": protocol, "log_level": 0}
        settings |= {"session.timeout.ms": 10_000} if protocol == "classic" else {}
        consumer = confluent_kafka.Consumer(settings | {"group.protocol": protocol})
        members = groups[protocol]
        consumer.subscribe(
            [BUSY], on_assign=members.callback(n, 1), on_revoke=members.callback(n, -1)
        )
        consumers.append((consumer, members))
    while True:
        for consumer, members in consumers:
            members.read.value += len(consumer.consume(5_000, 0.02))


def consume_natively(brokers, members, deliveries):
    """Run a group on the busy topic, and a queue whose first job needs its lock forever."""

    async def read(consumer):
        while True:
            records = await consumer.poll(max_records=5_000, timeout=1.0)
            members.read.value += len(records)

    async def hold(_record):
        deliveries.value += 1
        await asyncio.Event().wait()

    async def main():
        async with AsyncExitStack() as stack:
            queue = AsyncQueueConsumer(brokers, "jobs", group="q", handler_timeout_ms=86_400_000)
            await stack.enter_async_context(queue)
            work = [queue.run(hold, workers=2)]
            for n in range(2):
                consumer = AsyncConsumer(
                    brokers, BUSY, group="native", out_of_range="latest",
                    on_assigned=members.callback(n, 1), on_revoked=members.callback(n, -1),
                )  # fmt: skip
                work.append(read(await stack.enter_async_context(consumer)))
            await asyncio.gather(*work)

    asyncio.run(main())
