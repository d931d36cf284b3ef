"""The queue simulation with only routine events: restarts, leader moves and deploys.

No two handlers may then run one job at once, or one key of an ordered queue, and no attempt fails.
"""

import asyncio
from dataclasses import replace

from streambus_broker.testing import Faults
from streambus_client import AsyncQueueConsumer, current_attempt
from tests.coordinators.scenario import GROUP, TOPIC, Worker, _report
from tests.queues.history import Delivery, require
from tests.queues.raw import ACCEPT, Job
from tests.queues.scenario import QueueScenario


class RoutineWorker(Worker):
    """Runs jobs that all succeed. Some outlast their locks' duration, and several leaders."""

    queue = None

    async def _work(self, random):
        working = asyncio.create_task(self._run(random))
        working.add_done_callback(_report)
        await working

    async def _run(self, random):
        async def handle(record):
            lasts_s = random.choices((0.01, 0.3, 5), (6, 3, 1))[0] * random.random()
            await self._scenario.run_job(self.process.name, record, lasts_s)

        while True:
            async with self._scenario.client(AsyncQueueConsumer, TOPIC, group=GROUP) as self.queue:
                await self.queue.run(handle, workers=random.choice((1, 16)))


class RoutineScenario(QueueScenario):
    """One run, with the arguments of `QueueScenario`."""

    worker = RoutineWorker

    def __init__(self, seed, duration_s=None, **options):
        super().__init__(seed, duration_s, **options)
        self.shape = replace(self.shape, faults=Faults())
        self.simulation.network.use(self.shape.faults)
        self.settings |= {"lock_duration_ms": 2000, "attempts_max": 3}
        self._running = {}
        self._restarting = asyncio.Lock()

    async def run_job(self, member, record, lasts_s):
        job = Job(record.offset, current_attempt(), record.key, record.value)
        own = self.record(Delivery(member, record.partition, job, 0, self.now_ms(), ending=ACCEPT))
        is_ordered = record.key and self.settings["order"] == "key"
        subject = record.partition, record.key if is_ordered else record.offset
        other = self._running.setdefault(subject, own)
        check = self.simulation.loop.call_soon  # the consumer would catch an exception
        check(require, other is own, "a job or a key ran twice at once", own, other)
        check(require, job.attempt == 1, "routine operation used an attempt", own)
        await asyncio.sleep(0 if self.healed else lasts_s)
        del self._running[subject]

    def _fault_kinds(self):
        move = self._move_leader if self.shape.brokers > 1 else self._restart_broker
        return [self._restart_broker, self._restart_broker, move, move, self._deploy]

    async def _restart_broker(self):
        async with self._restarting:
            await super()._restart_broker()
            await asyncio.sleep(1)

    async def _deploy(self):
        self.simulation.happened("deploy")
        if queue := self.random.choice(self.workers).queue:
            queue.stop()
