"""The workers of the queue simulation. They finish, fail, renew and abandon records at random."""

import asyncio
import contextlib

from streambus_broker.network.peers import PeerError, connect
from streambus_client import AsyncQueueConsumer
from streambus_client.errors import AcknowledgeError, ClientError, LockLostError, QueueLimitError
from streambus_protocol import (
    Acknowledgement,
    ErrorCode,
    QueueAcknowledgeRequest,
    QueueAcknowledgeResponse,
    QueueFetchRequest,
    QueueFetchResponse,
    QueuePartition,
)
from tests.cluster.hosts import PORT
from tests.coordinators.scenario import GROUP, TOPIC, Worker, _report
from tests.queues.history import Delivery, require
from tests.queues.raw import ACCEPT, REJECT, RELEASE, RENEW, RETURN, Job, jobs_of

_WEIGHTS = {ACCEPT: 10, RELEASE: 4, REJECT: 2, RENEW: 3, RETURN: 1}
_TIMEOUT_S = 2.0


async def _work_a_while(scenario, random):
    if not scenario.healed:
        await asyncio.sleep(random.choices((0.01, 0.1, 1.5), (12, 3, 1))[0] * random.random())


def make_worker(scenario, number):
    return scenario.simulation.random.choice((RawWorker, ClientWorker))(scenario, number)


class ClientWorker(Worker):
    """Uses `AsyncQueueConsumer`, by polling or with handlers, and sometimes closes it."""

    async def _work(self, random):
        working = asyncio.create_task(self._consume(random))
        working.add_done_callback(_report)
        await working

    async def _consume(self, random):
        scenario = self._scenario
        while True:
            self._opened_ms = scenario.now_ms()  # the client may fetch ahead from now on
            with contextlib.suppress(ClientError):
                async with scenario.client(AsyncQueueConsumer, TOPIC, group=GROUP) as queue:
                    await random.choice((self._poll, self._run))(queue, random)
            await asyncio.sleep(0.1)

    def _continues(self, random):
        return self._scenario.healed or random.random() > 0.03

    async def _poll(self, queue, random):
        while self._continues(random):
            with contextlib.suppress(QueueLimitError):
                records = await queue.poll(random.choice((None, 1, 20)), timeout=0.5)
                await self._finish(queue, records, random)

    async def _run(self, queue, random):
        async def handle(record):
            await self._finish(queue, [record], random)

        async with queue.running(handle, workers=random.choice((1, 4))):
            while self._continues(random):
                await asyncio.sleep(0.1)

    async def _finish(self, queue, records, random):
        scenario, held, failures = self._scenario, [], {}
        for record in records:
            with contextlib.suppress(LockLostError):
                job = Job(record.offset, queue.attempt(record), record.key, record.value)
                delivery = Delivery(
                    self.process.name, record.partition, job, self._opened_ms, scenario.now_ms()
                )
                delivery.reclaims = True
                held.append((record, scenario.record(delivery)))
        await _work_a_while(scenario, random)
        sent_ms = scenario.now_ms()
        for record, each in held:
            each.ending = (
                ACCEPT if scenario.healed else random.choice((ACCEPT, ACCEPT, RELEASE, REJECT))
            )
            {ACCEPT: queue.done, RELEASE: queue.release, REJECT: queue.reject}[each.ending](record)
        try:
            await queue.commit()
        except AcknowledgeError as error:
            failures = error.failures
        for record, each in held:
            if record[:3] not in failures:
                each.confirm(each.ending, sent_ms, scenario.now_ms())
                scenario.work["confirmed by commit"] += 1


class RawWorker(Worker):
    """Has a session at every broker that claims to lead, so that it also uses deposed leaders."""

    async def _work(self, random):
        sessions = asyncio.gather(*(self._use(host, random) for host in self._scenario.hosts.all))
        sessions.add_done_callback(_report)
        await sessions

    async def _use(self, host, random):
        while True:
            with contextlib.suppress(PeerError):
                link = await connect(host.name, PORT, cluster_id=None, expect=None, timeout_s=0.7)
                with contextlib.closing(link):
                    while True:
                        await self._handle(link, await self._fetch(link, host, random), random)
            await asyncio.sleep(0.1)

    async def _fetch(self, link, host, random):
        scenario, logs = self._scenario, host.node.logs if host.node else {}
        led = tuple(QueuePartition(*at) for at, log in logs.items() if at[0] == TOPIC and log.leads)
        count, size_bytes = random.choice((1, 5, 50)), random.choice((1, 1 << 20, 1 << 20))
        request, asked_ms = (
            QueueFetchRequest(GROUP, self.process.name, led, count, size_bytes, 500),
            scenario.now_ms(),
        )
        found = led and (await link.request(request, QueueFetchResponse, _TIMEOUT_S)).partitions
        held = [
            scenario.record(
                Delivery(self.process.name, each.partition, job, asked_ms, scenario.now_ms())
            )
            for each in found
            for job in jobs_of(each)
        ]
        require(len(held) <= count, "a fetch exceeded its limit", request, *held)
        if not held:
            await asyncio.sleep(0.05)
        return held

    async def _renew_as_other(self, link, delivery):
        """Check that a second session, which has acquired nothing, cannot renew a lock."""
        where, offset = QueuePartition(TOPIC, delivery.partition), delivery.job.offset
        fetch = QueueFetchRequest(GROUP, "other", (where,), 0, 1, 0)
        await link.request(fetch, QueueFetchResponse, _TIMEOUT_S)
        ack = Acknowledgement(*where, offset, offset + 1, int(RENEW), 0, -1, None)
        request = QueueAcknowledgeRequest(GROUP, "other", (ack,), closing=True)
        [result] = (await link.request(request, QueueAcknowledgeResponse, _TIMEOUT_S)).results
        require(result.error, "a record had two locks", delivery)

    async def _handle(self, link, held, random):
        scenario = self._scenario
        if held and not scenario.healed and held[0].job.offset % 16 == 5:
            await self._renew_as_other(link, held[0])
        while held:
            await _work_a_while(scenario, random)
            weights = {ACCEPT: 1} if scenario.healed else _WEIGHTS
            kinds = random.choices(list(weights), list(weights.values()), k=len(held))
            if random.random() < 0.3:
                kinds = kinds[:1] * len(held)
            held = await self._acknowledge(link, held, kinds, random)

    async def _acknowledge(self, link, held, kinds, random):
        """Send one acknowledgement for each delivery; return the renewed deliveries."""
        scenario, acks, renewed = self._scenario, [], []
        for each, kind in zip(held, kinds, strict=True):
            each.ending = None if kind == RENEW else kind
            each.delay_ms = (
                random.choice((-1, -1, 0, 200, 1500)) if kind in (RELEASE, RETURN) else -1
            )
            where = TOPIC, each.partition, each.job.offset, each.job.offset + 1
            attempt = random.choice((0, each.job.attempt))
            acks.append(Acknowledgement(*where, int(kind), attempt, each.delay_ms, None))
        request = QueueAcknowledgeRequest(
            GROUP, self.process.name, tuple(acks), closing=random.random() < 0.03
        )
        sent_ms = scenario.now_ms()
        response = await link.request(request, QueueAcknowledgeResponse, _TIMEOUT_S)
        for each, kind, (error, _) in zip(held, kinds, response.results, strict=True):
            scenario.work[(ErrorCode(error) if error else kind).name] += 1
            if error == ErrorCode.LOCK_LOST:
                each.ending = None
            elif not error:
                each.confirm(kind, sent_ms, scenario.now_ms())
                renewed += [each] * (kind == RENEW)
        return renewed
