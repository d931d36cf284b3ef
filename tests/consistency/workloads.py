"""Programs with native clients. Each reports its results to the checks of `history`."""

import asyncio
import contextlib
from collections import Counter

from streambus_client import AsyncConsumer, AsyncProducer, AsyncQueueConsumer
from streambus_client.errors import ClientError
from streambus_protocol import ApiKey
from tests.consistency.history import VALUE_BYTES, StoredOffset, require
from tests.coordinators.scenario import _report
from tests.transactions.transfers import DeliberateAbortError

INPUT, OUTPUT = "orders", "ledger"
ORDERS, PARTITIONS = 40, 2


class Workload:
    """A program on its own host. It ends after its first success once the faults are over.

    Attributes:
        requests: The APIs of its requests, at which faults are aimed.
        peer_requests: The APIs of the requests between brokers that it causes.
    """

    requests = peer_requests = ()

    def __init__(self, scenario, number):
        self.scenario = scenario
        self.history = scenario.history
        self.random = scenario.simulation.random
        self.name = f"{type(self).__name__}-{number}"
        self.host = f"10.0.1.{number}"
        self.is_done = False
        self.last_error = None
        self._sessions = 0

    def start(self):
        self.process = self.scenario.simulation.process(self.name, self.host)
        self.process.start(self._repeat).add_done_callback(_report)

    async def _repeat(self):
        while not self.is_done:
            self._sessions += 1
            self.writer = f"{self.name}.{self._sessions}"
            try:
                await self.session()
            except ClientError as error:
                self.failed(error)
                await asyncio.sleep(0.1)

    async def prepare(self, admin):
        """Create what the program needs, before the faults."""

    async def session(self):
        """Open clients, work, and close them."""
        raise NotImplementedError

    async def check(self):
        """Make the program's own checks, at the end."""

    def note(self, *parts):
        self.scenario.simulation.note(" ".join(map(str, (self.name, *parts))))

    def failed(self, error):
        self.last_error = error
        self.note(repr(error))

    def succeeded(self):
        self.scenario.work[type(self).__name__] += 1
        self.is_done = self.scenario.healed

    async def pause(self, seconds_max):
        """Wait after a step; delayed messages tend to arrive now."""
        self.scenario.stepped.set()
        if not self.scenario.healed:
            await asyncio.sleep(seconds_max * self.random.random())

    def producer(self, **options):
        return self.scenario.client(
            AsyncProducer, now_ms=self.scenario.simulation.wall_clock_ms,
            delivery_timeout_ms=self.random.choice((1_000, 10_000)), **options,
        )  # fmt: skip

    def member(self):
        return self.scenario.client(
            AsyncConsumer, INPUT, group=self.name, start="earliest", commit="manual"
        )


class Sends(Workload):
    """An idempotent producer that mixes ``send`` and ``submit``, and cancels some calls."""

    requests = (ApiKey.PRODUCE,)

    async def session(self):
        self._send_share = self.random.choice((0, 0.5, 0.5, 1))
        async with self.producer() as producer:
            while not self.is_done:
                count = self.random.choice((1, 1, 5))
                await asyncio.gather(*(self._send(producer) for _ in range(count)))
                await self.pause(0.3)
                if self.random.random() < 0.15:
                    return

    async def _send(self, producer):
        write = self.history.begin(self.writer)
        is_send = self.random.random() < self._send_share
        self.note("sends" if is_send else "submits", write.values[0].strip())
        try:
            async with asyncio.timeout(self.random.choice((0.1, None))):
                if is_send:
                    await producer.send(OUTPUT, *write.values, key=b"k", partition=0)
                else:
                    await (await producer.submit(OUTPUT, *write.values, key=b"k", partition=0))
        except ClientError as error:
            self.failed(error)
            write.is_stored = None if error.maybe_written else False
        except TimeoutError as error:
            self.failed(error)
        else:
            write.is_stored = True
            self.succeeded()


class Transfers(Workload):
    """Transactions over two partitions. Some abort, and some continue after their timeout."""

    requests = (ApiKey.PRODUCE, ApiKey.END_TRANSACTION)
    peer_requests = (ApiKey.WRITE_MARKERS, ApiKey.ENLIST)

    async def session(self):
        async with self.producer(batch_bytes_max=VALUE_BYTES) as producer:  # sends at once
            while not self.is_done:
                try:
                    await self._transfer(producer)
                except (ClientError, DeliberateAbortError) as error:
                    self.failed(error)
                await self.pause(0.1)

    async def _transfer(self, producer):
        write = self.history.begin(self.writer, PARTITIONS, is_stored=False)
        self.note("begins", write.values[0].strip())
        transaction = producer.transaction()
        try:
            async with transaction:
                for partition, value in enumerate(write.values):
                    await transaction.send(OUTPUT, value, partition=partition)
                    await self.pause(0.1)
                    if not partition and not self.scenario.healed and self.random.random() < 0.15:
                        await asyncio.sleep(self.random.uniform(1.0, 2.5))
                if self.random.random() < 0.25:
                    raise DeliberateAbortError
                write.is_stored = None
        except ClientError as error:
            if transaction.committed is False or not error.maybe_written:
                write.is_stored = False
            raise
        write.is_stored = True
        self.succeeded()


class Billing(Workload):
    """A group member that bills each order once, in the order of its key.

    A transaction covers some orders of one key, so that its commit has ranges, or one order of a
    loop. The member is often replaced.
    """

    requests = (ApiKey.END_TRANSACTION, ApiKey.GROUP_HEARTBEAT, ApiKey.PRODUCE)
    peer_requests = Transfers.peer_requests

    async def prepare(self, admin):
        await admin.create_topic(self.name)

    async def session(self):
        async with self.producer(batch_bytes_max=100) as producer, self.member() as consumer:
            if self.scenario.healed:
                while await self.scenario.stored_offset(self.name) != ORDERS:
                    if records := await consumer.poll(timeout=0.5):
                        await self._bill(producer.transaction(consumer), records)
                    else:
                        await consumer.commit()
                self.is_done = True
            elif self.random.random() < 0.3:
                for record in await consumer.poll(4, timeout=1.0):
                    await self._bill(producer.transaction(consumer), [record])
            else:
                records = list(await consumer.poll(self.random.choice((8, 20)), timeout=1.0))
                for key in self.random.sample((b"0", b"1", b"2"), self.random.randint(1, 3)):
                    if own := [each for each in records if each.key == key]:
                        await self._bill(producer.transaction(consumer, records=own), own)

    async def _bill(self, transaction, records):
        async with transaction:
            for record in records:
                await transaction.send(self.name, record.value.ljust(100), key=record.key)
            await self.pause(2.0 if self.random.random() < 0.1 else 0.4)
        self.note("billed", [each.offset for each in records], transaction.committed)
        self.scenario.work["Billing"] += bool(transaction.committed)

    async def check(self):
        bills = await self.scenario.read(self.name)
        copies = Counter(int(each.value) for each in bills)
        twice = [order for order, count in copies.items() if count > 1]
        require(not twice, f"billed twice: {twice}")
        require(len(copies) == ORDERS, f"never billed: {set(range(ORDERS)) - set(copies)}")
        for key in sorted({each.key for each in bills}):
            orders = [int(each.value) for each in bills if each.key == key]
            require(orders == sorted(orders), f"billed out of order: {orders}")


class OffsetWorkload(Workload):
    """A program that commits an offset of `INPUT` in a group of its own name."""

    def __init__(self, scenario, number):
        super().__init__(scenario, number)
        self.offset = StoredOffset(self.name)

    async def check(self):
        self.offset.check(await self.scenario.stored_offset(self.name))


class Commits(OffsetWorkload):
    """A group member that seeks in both directions and commits, and leaves its group empty."""

    requests = (ApiKey.COMMIT_OFFSETS, ApiKey.COMMIT_OFFSETS, ApiKey.GROUP_HEARTBEAT)

    async def session(self):
        async with self.member() as consumer:
            while not self.is_done and self.random.random() < 0.9:
                for record in list(await consumer.poll(1, timeout=1.0)):
                    self.offset.attempt(record.offset + 1)
                    self.note("commits", record.offset + 1)
                    await consumer.commit(timeout=self.random.choice((0.3, 5.0)))
                    self.offset.acknowledge(record.offset + 1)
                    self.succeeded()
                await self.pause(0.3)
                await self.check()
                target = self.random.randrange(1, ORDERS - 10)
                self.offset.attempt(target)
                await consumer.seek(INPUT, 0, target)
        await self.pause(1.5)
        await self.check()


class Jobs(Workload):
    """A queue's producer and worker. No job is lost, early, or back after its confirmation."""

    requests = (ApiKey.QUEUE_FETCH, ApiKey.QUEUE_ACKNOWLEDGE)
    peer_requests = (ApiKey.WRITE_QUEUE_STATE,)

    async def prepare(self, admin):
        self._due_s = []
        self._sent, self._accepted, self._confirmed = set(), set(), set()
        settings = {"attempts_max": 255, "retry_wait_ms": 0}
        settings["locks_max"] = self.random.choice((1, 2, 2000))
        await admin.create_queue(self.name, self.name, lock_duration_ms=1000, settings=settings)

    async def session(self):
        worker = self.scenario.client(AsyncQueueConsumer, self.name, group=self.name)
        async with self.producer() as producer, worker:
            while not self.scenario.healed or self._sent - self._accepted:
                if not self.scenario.healed:
                    await self._send(producer)
                await self._work(worker)
                await self.pause(0.3)
        self.is_done = True

    async def _send(self, producer):
        job, delay_ms = len(self._due_s), self.random.choice((0, 0, 600))
        self._due_s.append(self.scenario.simulation.loop.time() + delay_ms / 1000)
        await producer.send(self.name, b"%d" % job, delay_ms=delay_ms or None)
        self._sent.add(job)

    async def _work(self, worker):
        accepted = set()
        for record in await worker.poll(timeout=0.2):
            job = int(record.value)
            early_s = self._due_s[job] - self.scenario.simulation.loop.time()
            require(early_s < 0.1, f"early job: {job}, by {early_s:.3f} s")
            require(job not in self._confirmed, f"confirmed job returned: {job}")
            if self.random.random() < 0.2:
                worker.release(record)
            else:
                worker.done(record)
                accepted.add(job)
        self._accepted |= accepted
        with contextlib.suppress(ClientError):
            await worker.commit(timeout=3.0)
            self._confirmed |= accepted
            self.scenario.work["Jobs"] += len(accepted)
