"""Readers share a small memory budget; simulated, because its rules count seconds."""

import asyncio

import pytest

from streambus_broker.http.local_connection import LocalConnection
from streambus_broker.network.memory import Account, MemoryBudget
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncConsumer
from streambus_protocol import (
    FetchPartition,
    FetchRequest,
    FetchResponse,
    QueueFetchRequest,
    QueueFetchResponse,
    QueuePartition,
)
from tests.links.sites import TOPIC, Site

MIB = 1 << 20


class Reader:
    """Fetches a batch of 1 MiB again and again; it takes ``read_s`` for each."""

    def __init__(self, budget, read_s, *, stalls=False, wait_s=None):
        self.count, self.evictions, self.peak_bytes = 0, [], 0
        progress = int if stalls else asyncio.get_running_loop().time
        self.account = Account(budget, self.evictions.append, progress)
        self.task = asyncio.create_task(self._read(read_s, wait_s))

    async def _read(self, read_s, wait_s):
        account = self.account
        while not self.evictions:
            try:
                async with asyncio.timeout(wait_s):
                    await account.wait_for_room()
            except TimeoutError:
                continue
            account.is_blocked = True
            account.charge(self, MIB)
            self.peak_bytes = max(self.peak_bytes, account.budget.response_bytes)
            await asyncio.sleep(read_s)
            account.is_blocked, self.count = False, self.count + 1
            account.charge(self, 0)
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("stalls", [False, True])
def test_slow_readers_take_turns_and_leave_room_for_a_fast_one(stalls):
    async def program():
        budget = MemoryBudget(asyncio.get_running_loop(), 256 * MIB, 600)
        crowd = [Reader(budget, 999 if stalls else 10, stalls=stalls) for _ in range(400)]
        await asyncio.sleep(1)
        fast = Reader(budget, 0.09)
        await asyncio.sleep(5)
        assert fast.count > 40
        await asyncio.sleep(55)
        assert fast.count > 550
        assert max(each.peak_bytes for each in crowd) <= 160 * MIB
        evicted_count = sum(bool(each.evictions) for each in crowd)
        assert evicted_count > 200 if stalls else evicted_count < 10
        assert all(each.peak_bytes for each in crowd)
        for each in (*crowd, fast):
            each.task.cancel()
            each.account.close()
        assert budget.response_bytes == 0

    SimulatedCluster(brokers=1).run(program)


@pytest.mark.parametrize("were_fast", [False, True])
def test_a_healthy_reader_amid_a_stalled_crowd_does_not_wait_for_its_turn(were_fast):
    async def program():
        budget = MemoryBudget(asyncio.get_running_loop(), 256 * MIB, 600)
        crowd = [Reader(budget, 999, stalls=True) for _ in range(700)]
        healthy = Reader(budget, 0.09, wait_s=0.5)
        crowd += [Reader(budget, 999, stalls=True) for _ in range(300)]
        for each in (*crowd, healthy) if were_fast else ():
            each.account.room_bytes()  # a fetch at the end of the log
        await asyncio.sleep(12)
        assert healthy.count > 100
        for each in (*crowd, healthy):
            each.task.cancel()

    SimulatedCluster(brokers=1).run(program)


def test_responses_beyond_the_whole_budget_close_connections():
    async def program():
        budget, reasons = MemoryBudget(asyncio.get_running_loop(), 8 * MIB, 600), []
        for _ in range(20):
            account = Account(budget, reasons.append, int)
            account.is_blocked = True
            account.charge("metadata", MIB)
        assert (budget.response_bytes, len(reasons)) == (9 * MIB, 11)

    SimulatedCluster(brokers=1).run(program)


async def consume(site, _):
    async with AsyncConsumer(site.address, TOPIC, start="earliest", random=site.random) as consumer:
        return (await anext(aiter(consumer))).value


async def acquire(_, broker):
    connection = LocalConnection(broker, None, "")
    connection.account = Account(broker.node.server.memory, pytest.fail, int)
    request = QueueFetchRequest("q", "m", (QueuePartition(TOPIC, 0),), 10, MIB, 30_000)
    return (await connection.request(request, QueueFetchResponse)).partitions[0].batches


@pytest.mark.parametrize("read", [consume, acquire])
def test_a_fetch_waits_for_memory_while_a_producer_does_not(read):
    site = Site(0, brokers=1, queued_bytes_max=8 * MIB)

    async def program():
        async with site.connected():
            broker = site.machines[1].broker
            await site.admin.create_topic(TOPIC)
            await site.admin.create_queue("q", TOPIC)
            budget = broker.node.server.memory
            pool, reserve = (Account(budget, pytest.fail, int) for _ in range(2))
            reserve.is_borrowing = True
            for each in (pool, reserve):
                each.charge("response", 3 * MIB)
            await site.write(b"value")
            reading = asyncio.create_task(read(site, broker))
            await asyncio.sleep(3.1)
            assert not reading.done()
            assert 0 < budget.denials < 20
            pool.close()
            reserve.close()
            assert b"value" in await asyncio.wait_for(reading, 0.2)
            assert budget.response_bytes == 0

    site.run(program, limit_s=600)


def test_an_unread_response_expires_without_memory_pressure():
    async def program():
        budget = MemoryBudget(asyncio.get_running_loop(), 256 * MIB, 20)
        stalled, slow = Reader(budget, 999, stalls=True), Reader(budget, 999)
        await asyncio.sleep(19)
        assert not stalled.evictions
        await asyncio.sleep(2)
        assert (len(stalled.evictions), slow.evictions, budget.response_bytes) == (1, [], MIB)
        for each in (stalled, slow):
            each.task.cancel()

    SimulatedCluster(brokers=1).run(program)


def test_fetches_beyond_the_limit_of_a_connection_do_not_wait():
    site = Site(0, brokers=1)

    async def program():
        async with site.connected():
            await site.admin.create_topic(TOPIC)
            ask = LocalConnection(site.machines[1].broker, None, "").request
            request = FetchRequest(5_000, 1, MIB, (FetchPartition(TOPIC, 0, 0, -1, MIB),))
            fetches = [asyncio.create_task(ask(request, FetchResponse)) for _ in range(2_010)]
            done, _ = await asyncio.wait(fetches, timeout=1)
            assert len(done) == 10
            await asyncio.gather(*fetches)

    site.run(program, limit_s=600)


def test_shrunk_fetches_starve_no_partition():
    site = Site(0, brokers=1, queued_bytes_max=8 * MIB)

    async def program():
        async with site.connected():
            await site.admin.create_topic(TOPIC, partitions=4)
            for number in range(40):
                await site.producer.send(TOPIC, site.random.randbytes(90_000), partition=number % 4)
            budget = site.machines[1].broker.node.server.memory
            Account(budget, pytest.fail, int).charge("response", 3 * MIB - 1)
            options = {"start": "earliest", "random": site.random}
            async with AsyncConsumer(site.address, TOPIC, **options) as consumer:
                records = aiter(consumer)
                assert {(await anext(records)).partition for _ in range(12)} == {0, 1, 2, 3}

    site.run(program, limit_s=600)
