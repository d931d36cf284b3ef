"""A queue on a simulated cluster, used through single requests."""

import asyncio
import functools
from typing import NamedTuple

from streambus_broker.network.peers import PeerError, connect
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncConsumer, TopicPartition
from streambus_protocol import (
    ACKS_ALL,
    COORDINATION_TOPIC,
    DELIVER_AT_HEADER,
    Acknowledgement,
    AcknowledgeType,
    AlterSettingsRequest,
    CreateQueueRequest,
    DescribeQueueRequest,
    ErrorCode,
    ProducePartition,
    ProduceRequest,
    QueueAcknowledgeRequest,
    QueueFetchRequest,
    QueuePartition,
    RedriveQueueRequest,
    api_of,
    coordination_partition,
    decode_columns,
    encode_batch,
    iterate_batches,
)

ACCEPT, RELEASE, REJECT, RENEW, RETURN = AcknowledgeType
JOBS = (QueuePartition("jobs", 0),)
DAY_MS = 86_400_000


class Job(NamedTuple):
    offset: int
    attempt: int
    key: bytes | None
    value: bytes | None


def offsets(jobs):
    return [job.offset for job in jobs]


def jobs_of(partition):
    """The acquired records of one partition in a fetch response."""
    records = {}
    for _, view in iterate_batches(partition.batches):
        columns = decode_columns(view)
        pairs = zip(columns.keys or [None] * len(columns.values), columns.values, strict=True)
        records.update(zip(columns.offsets, pairs, strict=True))
    return [
        Job(offset, attempt, *records[offset])
        for start, stop, attempt in partition.acquired
        for offset in range(start, stop)
    ]


async def ask(link, request):
    return await link.request(request, api_of(type(request)).response, 60)


class Member:
    """One session at the partition's leader."""

    def __init__(self, link, group, topic="jobs"):
        self.where = QueuePartition(topic, 0)
        self.link, self.group, self.errors, self.fetched_bytes = link, group, [], 0

    async def fetch(self, count=2000, wait_ms=200):
        request = QueueFetchRequest(self.group, "m", (self.where,), count, 1 << 20, wait_ms)
        partitions = (await ask(self.link, request)).partitions
        self.errors, jobs = [each.error for each in partitions if each.error], []
        for partition in partitions:
            self.fetched_bytes += len(partition.batches)
            jobs += jobs_of(partition)
        return jobs

    async def ack(self, jobs, kind=ACCEPT, delay_ms=-1, reason=None, *, closing=False, expect=0):
        runs = []
        for offset, attempt, _, _ in jobs:
            if runs and runs[-1][1:] == [offset, attempt]:
                runs[-1][1] += 1
            else:
                runs.append([offset, offset + 1, attempt])
        acks = tuple(
            Acknowledgement(*self.where, start, stop, int(kind), attempt, delay_ms, reason)
            for start, stop, attempt in runs
        )
        response = await ask(self.link, QueueAcknowledgeRequest(self.group, "m", acks, closing))
        assert [each.error for each in response.results] == [expect] * len(acks), response

    async def drain(self, kind=ACCEPT, delay_ms=-1):
        """Acknowledge records until none arrives; return their offsets."""
        seen = []
        while jobs := await self.fetch():
            seen += offsets(jobs)
            await self.ack(jobs, kind, delay_ms)
        return seen


class World:
    """The topics ``jobs`` and ``dead``, and a queue whose coordinator does not lead ``jobs``."""

    def __init__(self, cluster, admin):
        self.cluster, self.admin, self.group = cluster, admin, None

    @property
    def now_ms(self):
        return self.cluster.simulation.wall_clock_ms()

    def leader(self, topic="jobs", partition=0):
        states = [each.broker.node.state for each in self.cluster.machines.values() if each.broker]
        return max(states, key=lambda state: state.index).topics[topic].partitions[partition].leader

    def coordinator(self, group=None):
        return self.leader(COORDINATION_TOPIC, coordination_partition(group or self.group))

    async def link(self, node_id):
        host = self.cluster.machines[node_id].name
        return await connect(host, 9092, cluster_id=None, expect=None, timeout_s=5)

    async def ask(self, node_id, request):
        link = await self.link(node_id)
        try:
            return await ask(link, request)
        finally:
            link.close()

    async def create(self, kind="queue", **settings):
        names = [f"g{number}" for number in range(20) if f"g{number}" != self.group]
        self.group = max(names, key=lambda name: self.coordinator(name) != self.leader())
        await self.configure(**settings)
        await self.ask(self.coordinator(), CreateQueueRequest(self.group, kind, ("jobs",)))
        await self.status()
        return await self.member()

    async def configure(self, **settings):
        changes = {key: str(value) for key, value in settings.items()}
        request = AlterSettingsRequest("group", self.group, changes, validate_only=False)
        assert not (await self.ask(self.leader(), request)).error
        await asyncio.sleep(0.1)

    async def member(self):
        return Member(await self.link(self.leader()), self.group)

    async def send(self, count, key=None, due_ms=None, value=b"v"):
        """Write records; ``key`` and ``due_ms`` are functions of a record's number."""
        link = await self.link(self.leader())
        for first in range(0, count, 1000):
            numbers = range(first, min(count, first + 1000))
            batch = encode_batch(
                [value] * len(numbers),
                key and [key(number) for number in numbers],
                flat_headers=due_ms and [[DELIVER_AT_HEADER, b"%d" % due_ms(n)] for n in numbers],
                base_timestamp_ms=self.now_ms,
            )
            request = ProduceRequest(ACKS_ALL, 30_000, (ProducePartition("jobs", 0, batch),))
            [result] = (await ask(link, request)).partitions
            assert not result.error, result
        link.close()

    async def status(self):
        for _ in range(100):
            response = await self.ask(self.leader(), DescribeQueueRequest(self.group, JOBS))
            if not ErrorCode(response.partitions[0].error).retriable:
                return response.partitions[0]
            await asyncio.sleep(0.1)
        raise PeerError(str(response))

    async def redrive(self, *, dry_run=False):
        request = RedriveQueueRequest(self.group, JOBS, dry_run)
        [result] = (await self.ask(self.leader(), request)).partitions
        assert not result.error
        return result.redriven, result.unavailable

    async def letters(self):
        found = []
        async with AsyncConsumer(self.cluster.address, "dead", start="earliest") as consumer:
            while records := await consumer.poll(timeout=2):
                found += records
        return found

    async def restart(self, *node_ids):
        """Cut the power of brokers, by default of all; return a new member."""
        for node_id in node_ids or self.cluster.machines:
            self.cluster.kill(node_id, power_loss=True)
        await asyncio.sleep(3)
        for node_id in node_ids or self.cluster.machines:
            self.cluster.start(node_id)
        await self.cluster.ready()
        await asyncio.sleep(3)
        await self.status()
        return await self.member()


def simulate(scenario, brokers=3, seed=1, **settings):
    """Run a coroutine function with a new `World`."""
    cluster = SimulatedCluster(seed, brokers=brokers, **settings)

    async def program():
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("jobs", config={"delay_ms_max": 2 * DAY_MS})
            await admin.create_topic("dead")
            await admin.reset_group("plain", {TopicPartition("jobs", 0): 0})
            await asyncio.sleep(1)
            await scenario(World(cluster, admin))

    cluster.run(program, limit_s=200_000)


def simulated(**options):
    """Make a test of a coroutine function that takes a `World`."""

    def decorate(scenario):
        @functools.wraps(scenario)
        def test():
            simulate(scenario, **options)

        del test.__wrapped__  # pytest would take the argument for a fixture
        return test

    return decorate
