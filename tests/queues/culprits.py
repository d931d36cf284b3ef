"""A simulation in which some jobs crash their workers. Exactly those jobs must die.

Healthy jobs may first fail all attempts but the last, as in an outage. Jobs keep arriving, so a
new culprit can meet a healthy job in its last attempt.
"""

import asyncio
from collections import Counter
from random import Random

from streambus_client import AsyncProducer, AsyncQueueConsumer, current_attempt
from streambus_protocol import (
    Acknowledgement,
    QueueAcknowledgeRequest,
    QueueFetchRequest,
    QueuePartition,
)
from tests.queues.history import require
from tests.queues.raw import ACCEPT, RELEASE, ask, jobs_of, simulate

TOPIC, GROUP, PARTITIONS = "wide", "q", 3


class CulpritScenario:
    """One run. Odd seeds have workers that, like Kafka's clients, know nothing of suspects."""

    def __init__(self, seed):
        self.seed, self.random = seed, Random(seed)
        self.attempts = self.random.choice((2, 3, 5))
        self.crashes = Counter()

    def run(self):
        simulate(self._run, brokers=3 if self.seed % 5 < 4 else 1, seed=self.seed)

    async def _run(self, world):
        self.world, admin, random = world, world.admin, self.random
        await admin.create_topic(TOPIC, partitions=PARTITIONS)
        settings = {"attempts_max": self.attempts, "retry_wait_ms": random.choice((0, 50))}
        await admin.create_queue(GROUP, TOPIC, dead_letters="dead", settings=settings)
        kinds = random.sample([b"crash", b"outage", b"healthy"], 14, counts=(3, 5, 6))
        jobs = [b"%s %d" % (kind, number) for number, kind in enumerate(kinds)]
        workers = [asyncio.create_task(self._supervise(n)) for n in range(random.choice((1, 2)))]
        async with AsyncProducer(world.cluster.address, random=random) as producer:
            for job in jobs:
                await producer.send(TOPIC, job, partition=random.randrange(PARTITIONS))
                await asyncio.sleep(random.choice((0, 0, 0.5)))
        deadline_ms = world.now_ms + 60_000
        while (queue := await admin.describe_queue(GROUP)).unfinished:
            require(world.now_ms < deadline_ms, "no progress", self.seed, queue)
            await asyncio.sleep(1)
        for each in workers:
            each.cancel()
        dead = {each.value for each in await world.letters()}
        culprits = {each for each in jobs if each.startswith(b"crash")}
        require(dead == culprits, "another job died", self.seed, dead)
        require(self.crashes.keys() == culprits, "a job died without running", self.seed)
        require(max(self.crashes.values()) <= self.attempts, "too many attempts", self.seed)

    async def _supervise(self, number):
        while True:
            process = self.world.cluster.simulation.process(
                f"worker{number}", f"10.0.9.{number + 1}"
            )
            crashed = asyncio.Event()
            process.start(self._work_raw if self.seed % 2 else self._work, crashed)
            await crashed.wait()
            process.kill()

    async def _succeeds(self, job, attempt, crashed):
        if job.startswith(b"outage") and attempt < self.attempts:
            return False
        await asyncio.sleep(self.random.uniform(0.01, 0.5))
        if job.startswith(b"crash"):
            self.crashes[job] += 1
            crashed.set()
            await asyncio.sleep(60)
        return True

    async def _work(self, crashed):
        async def handle(record):
            if not await self._succeeds(record.value, current_attempt(), crashed):
                raise OSError

        address = self.world.cluster.address
        queue = AsyncQueueConsumer(address, TOPIC, group=GROUP, random=self.random)
        async with queue:
            await queue.run(handle, workers=8)

    async def _work_raw(self, crashed):
        member, led = f"m{self.random.random()}", {}
        for number in range(PARTITIONS):
            led.setdefault(self.world.leader(TOPIC, number), []).append(
                QueuePartition(TOPIC, number)
            )

        async def handle(link, where, job):
            kind = ACCEPT if await self._succeeds(job.value, job.attempt, crashed) else RELEASE
            ack = Acknowledgement(*where, job.offset, job.offset + 1, int(kind), 0, -1, None)
            await ask(link, QueueAcknowledgeRequest(GROUP, member, (ack,), closing=False))

        async def fetch(leader):
            link = await self.world.link(leader)
            request = QueueFetchRequest(GROUP, member, tuple(led[leader]), 10, 1 << 20, 500)
            while True:
                for each in (await ask(link, request)).partitions:
                    for job in jobs_of(each):
                        tasks.create_task(handle(link, each[:2], job))

        async with asyncio.TaskGroup() as tasks:
            for leader in led:
                tasks.create_task(fetch(leader))
