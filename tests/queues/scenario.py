"""Workers share a queue on a simulated cluster in which everything may fail.

The seed draws the queue's settings. Producers send keyed, delayed and transactional records. After
the faults, the queue has to finish every record in time. A last redrive then has to get every
record accepted. `history` checks the observations of the clients.
"""

import asyncio
import contextlib
import itertools
from dataclasses import replace
from random import Random

from streambus_broker.queues.pages import ACQUIRED, FAILED
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer, TopicPartition
from streambus_client.errors import ClientError
from tests.coordinators.pace import SHORT
from tests.coordinators.scenario import _LOOK_S, _TIMEOUTS, GROUP, TOPIC, GroupScenario, _report
from tests.queues.history import QueueHistory, require
from tests.queues.members import make_worker
from tests.transactions.transfers import DeliberateAbortError

LETTERS = "dead"
PROGRESS_S = 10.0
_FAILED_MAX = 5
_SMALL_LIMITS = {
    "pages.SLOT_BITS": 4,
    "pages.PAGE_OFFSETS": 16,
    "state.PAGE_OFFSETS": 16,
    "scanner.PAGE_OFFSETS": 16,
    "state.BLOCKED_MAX": 20,
    "state.FAILED_MAX": _FAILED_MAX,
    "state._STEP_RECORDS": 3,
    "partition._DIRTY_PAGES_MAX": 3,
    "dead_letters._LETTERS_MAX": 4,
    "batches._CACHE_BYTES": 20_000,
    "batches._UNCUT_BYTES_MAX": 100,
}
"""With these, a few hundred records fill many pages and reach the limits."""
_CONSTANTS = {
    **SHORT.constants,
    **{f"streambus_broker.queues.{name}": value for name, value in _SMALL_LIMITS.items()},
    "streambus_broker.coordinators.group.share._RESPONSE_PAGES_MAX": 2,
}


class QueueScenario(GroupScenario):
    """One run, with the arguments of `GroupScenario`. Every fourth seed has a single broker."""

    worker = staticmethod(make_worker)
    topics = (TOPIC, LETTERS)
    short_pace = replace(
        SHORT, durations_s=(1.0, 2.0), spacing_s=0.3, lasts_s=(0.1, 0.5, 2.5), family=1,
        workers_max=4, shape=SHORT.shape | {"drift": 0.0}, constants=_CONSTANTS,
    )  # fmt: skip
    long_pace = replace(
        short_pace, durations_s=(4.0, 8.0), spacing_s=0.7, lasts_s=(0.3, 2.0, 7.0), scale=0.5,
        partitions=3,
    )  # fmt: skip

    def __init__(self, seed, duration_s=None, **options):
        super().__init__(seed, duration_s, brokers=3 if seed % 4 else 1, **options)
        self.random = random = self.simulation.random
        self.now_ms = self.simulation.wall_clock_ms
        self.settings = {
            "order": random.choice(("key", "none")),
            "attempts_max": random.choice((1, 3, 4)),
            "retry_wait_ms": random.choice((0, 20, 200)),
            "lock_duration_ms": random.choice((300, 2000)),
            "locks_max": random.choice((8, 2000, 2000)),
            "dead_letter_topic": random.choice((LETTERS, LETTERS, LETTERS, "")),
        }
        self.history = QueueHistory(self.settings)
        self._lacks_letter_topic = random.random() < 0.2  # until the faults end
        self._has_true_clocks = True
        self._skewed_host = self._pick_broker()
        self._values = (b"%-60d" % number for number in itertools.count())
        self._operator = self.simulation.process("operator", "10.0.0.101")
        self.simulation.trace(str(self.settings))

    def record(self, delivery):
        """Add a delivery to the trace and the history."""
        self.simulation.trace("delivered", delivery.member, delivery.partition, str(delivery.job))
        self.handled[delivery.partition, delivery.job.offset] += 1
        return self.history.add(delivery)

    def client(self, kind, *arguments, **options):
        """Make a client of the cluster."""
        random = Random(self.random.random())
        return kind(self.hosts.bootstrap, *arguments, random=random, **options, **_TIMEOUTS)

    async def _administer(self, call, attempts=100):
        """Call with an admin client; return None if every attempt fails."""
        for _ in range(attempts):
            with contextlib.suppress(ClientError):
                async with self.client(AsyncAdmin) as admin:
                    return await call(admin)
            await asyncio.sleep(0.1)
        return None

    # --- load ----------------------------------------------------------------------------------

    async def _create(self):
        await super()._create()
        await self._administer(
            lambda admin: admin.create_queue(
                GROUP, TOPIC, delay_ms_max=86_400_000, settings=self.settings
            )
        )
        if self._lacks_letter_topic:
            await self._administer(lambda admin: admin.delete_topic(LETTERS), attempts=5)

    async def _produce(self):
        asyncio.current_task().add_done_callback(_report)
        # An open transaction sends only its full batches.
        transactions = self._repeat(self._send_transaction, 3, batch_bytes_max=200)
        await asyncio.gather(self._repeat(self._send, 10), transactions)

    async def _repeat(self, send, per_s, **options):
        while not self.healed:
            with contextlib.suppress(ClientError):
                async with self.client(AsyncProducer, now_ms=self.now_ms, **options) as producer:
                    while not self.healed:
                        await asyncio.sleep(self.random.expovariate(per_s))
                        await send(producer)

    def _draw_records(self, keys):
        return [
            {
                "value": next(self._values),
                "key": self.random.choice((None, *keys)),
                "partition": self.random.randrange(self.pace.partitions),
                "delay_ms": self.random.randrange(1, 2000) if self.random.random() < 0.2 else None,
            }
            for _ in range(self.random.choice((1, 4, 12)))
        ]

    async def _send(self, producer):
        records = self._draw_records("abcdef")
        for future in [await producer.submit(TOPIC, **each) for each in records]:
            await future
        self.acknowledged.update(each["value"] for each in records)

    async def _send_transaction(self, producer):
        records = self._draw_records("xyz")
        values = {each["value"] for each in records}
        self.history.aborted |= values
        with contextlib.suppress(DeliberateAbortError):
            async with producer.transaction() as transaction:
                for each in records:
                    await transaction.send(TOPIC, **each)
                await asyncio.sleep(0.1 * self.random.random())
                if self.random.random() < 0.3:
                    raise DeliberateAbortError
                self.history.aborted -= values
            self.acknowledged |= values

    # --- faults --------------------------------------------------------------------------------

    def _fault_kinds(self):
        kinds = [self._slow_disk, self._fill_disk, self._restart_broker, self._redrive]
        if self.shape.brokers > 1:
            kinds += [self._skew_clock, self._move_leader, self._depose_leader]
        return super()._fault_kinds() + kinds

    async def _slow_disk(self):
        self.simulation.happened("slow disk")
        host = self._pick_broker()
        host.sync_delay_s = self.random.choice((0.05, 0.5))
        await asyncio.sleep(self._random_duration_s())
        host.sync_delay_s = 0.0

    async def _fill_disk(self):
        self.simulation.happened("full disk")
        host = self._pick_broker()
        host.full = True
        host.disk.capacity_bytes = host.disk.used_bytes + self.random.choice((0, 100, 5000))
        await asyncio.sleep(self._random_duration_s())
        host.disk.capacity_bytes = None

    async def _restart_broker(self):
        self.simulation.happened("restart broker")
        await self.hosts.stop(host := self._pick_broker())
        if not host.alive:
            self.hosts.start(host)

    async def _skew_clock(self):
        """Set one broker's clock wrong; it stays so after the other faults end."""
        self.simulation.happened("skew clock")
        host, self._has_true_clocks = self._skewed_host, False
        skew_ms = self.random.choice((-1, 1)) * self.random.choice((700, 60_000, 7_200_000))
        host.set_clock(skew_ms)

    async def _depose_leader(self):
        await self._tail((TOPIC, self.random.randrange(self.pace.partitions)))

    async def _move_leader(self):
        self.simulation.happened("move leader")
        where = TopicPartition(
            self.random.choice(self.topics), self.random.randrange(self.pace.partitions)
        )

        async def move(admin):
            await admin.reassign({where: self.random.sample(list(self.hosts.hosts), 3)})
            await admin.elect_leaders()

        await self._operator.start(self._administer, move, 1)

    async def _redrive(self):
        self.simulation.happened("redrive")
        await self._operator.start(self._administer, self._request_redrive, 1)

    def _request_redrive(self, admin):
        self.history.redriven_ms = min(self.history.redriven_ms, self.now_ms())
        return admin.redrive_queue(GROUP)

    # --- invariants ----------------------------------------------------------------------------

    def _on_log_event(self, host, operation, event):
        super()._on_log_event(host, operation, event)
        if event == "a queue failed":  # the broker would catch an exception that is raised here
            self.simulation.loop.call_soon(require, False, f"broker {host.node_id}: {event}")

    async def _watch(self):
        """Check the limits. A request would wake the partitions, and so hide missed wake-ups."""
        stopped_at = {}
        while True:
            services = (host.broker.queues._service for host in self.hosts.all if host.node)
            for service in filter(None, services):
                for each in service._partitions.values():
                    if each.loaded.done() and not each.closed:
                        self._check_limits(each, stopped_at)
            self._check_acked_commits()
            await asyncio.sleep(_LOOK_S)

    def _check_limits(self, partition, stopped_at):
        state, counts = partition.state, partition.state.table.counts
        require(counts[ACQUIRED] <= self.settings["locks_max"], "limit: too many locks", counts)
        for lock in state._locks.locks:
            if lock.attempt == self.settings["attempts_max"] and state.is_suspect(lock.start):
                states = [each.state for each in lock.owner.partitions.values() if not each.closed]
                held = [
                    one for each in states for one in each._locks.locks if one.owner is lock.owner
                ]
                require(held == [lock], "a suspect shared its last attempt", *held)
        if counts[FAILED] >= _FAILED_MAX:
            cursor = stopped_at.setdefault(
                (partition, state.progress.totals.dead_lettered), state.cursor
            )
            require(state.cursor == cursor, "limit: the cursor moved on", counts)
            if not state.available and cursor < partition._scanner.end_offset:
                require(partition.limit, "limit: not reported", counts)

    async def _await_progress(self):
        deadline_s = self.simulation.loop.time() + PROGRESS_S
        if self._lacks_letter_topic:
            await super()._create()
        queue = await self._check_finished(deadline_s)
        self.work.update({"dead letters": queue.dead_lettered, "redriven": queue.redriven})
        deadline_s = self.simulation.loop.time() + PROGRESS_S
        while queue.dead:  # a silent connection may fail a redriven record again
            require(self.simulation.loop.time() < deadline_s, "no progress by redrive", queue)
            await self._administer(self._request_redrive)
            queue = await self._check_finished(deadline_s)

    async def _check_finished(self, deadline_s):
        """Wait until the queue has finished the log, check the history, and return the queue."""
        while True:
            is_late = self.simulation.loop.time() > deadline_s
            queue = await self._describe()
            is_finished = queue and not queue.unfinished and not self._has_open_transactions()
            if is_finished or is_late:
                records, letters = await self._read(TOPIC), await self._read(LETTERS)
                self.history.check_deliveries(records, has_true_clocks=self._has_true_clocks)
                require(not is_late, f"no progress in {PROGRESS_S:g} s", queue)
                again = await self._describe()
                if again and again.partitions == queue.partitions:  # no late write has arrived
                    lost = self.acknowledged - {each.value for each in records}
                    require(not lost, "acknowledged records were lost", lost)
                    self.history.check_outcomes(records, letters, queue)
                    return queue
            await asyncio.sleep(0.3)

    def _describe(self):
        return self._administer(lambda admin: admin.describe_queue(GROUP), attempts=1)

    def _has_open_transactions(self):
        logs = (log for host in self.hosts.all if host.node for log in host.node.logs.values())
        return any(log.stable_offset < log.next_offset for log in logs if log.topic in self.topics)

    async def _read(self, topic):
        records = []
        async with self.client(AsyncConsumer, topic, start="earliest") as consumer:
            for where, end in (await consumer.latest()).items():
                while (await consumer.positions())[where] < end:
                    records += await consumer.poll(timeout=0.05)
        return records
