"""Concurrent async gets, and gets through faults, in the simulator."""

import asyncio
import gc
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from streambus_broker.testing import Faults, SimulatedCluster
from streambus_client import AsyncAdmin, AsyncLookup, AsyncProducer
from streambus_client._network.connection import ConnectionCore
from streambus_client.errors import (
    ClientClosedError,
    IndexNotReadyError,
    RequestTimedOutError,
    TopicNotFoundError,
)
from streambus_protocol import LookupRequest, MetadataRequest
from tests.support.garbage import collector_paused

KEYS = [b"%d" % number for number in range(600)]


@pytest.fixture
def requests(monkeypatch):
    """Every request that the client named "lookup" encodes."""
    seen = []
    encode = ConnectionCore.request

    def recording(core, message, **options):
        if core._client_id == "lookup":
            seen.append(message)
        return encode(core, message, **options)

    monkeypatch.setattr(ConnectionCore, "request", recording)
    return seen


@asynccontextmanager
async def clients(cluster, partitions=2):
    """The topic "t", in which each of `KEYS` is its own value."""
    common = {"random": cluster.random}
    async with (
        AsyncAdmin(cluster.address, **common) as admin,
        AsyncProducer(
            cluster.address, now_ms=cluster.simulation.wall_clock_ms, **common
        ) as producer,
        AsyncLookup(cluster.address, client_id="lookup", **common) as lookup,
    ):
        await admin.create_topic("t", partitions=partitions, config={"key_index": True})
        await (await producer.submit_many("t", KEYS, KEYS))
        yield SimpleNamespace(admin=admin, producer=producer, lookup=lookup)


def simulate(scenario, brokers=1, partitions=2, **options):
    cluster = SimulatedCluster(seed=1, brokers=brokers, **options)

    async def program():
        async with clients(cluster, partitions) as opened:
            await scenario(cluster, opened)

    cluster.run(program)


async def values(lookup, keys, topic="t"):
    return [each.value for each in await asyncio.gather(*(lookup.get(topic, key) for key in keys))]


async def leader_of(admin):
    return (await admin.describe_topic("t")).partitions[0].leader


def test_concurrent_gets_share_requests_from_the_first_call_on(requests):
    async def scenario(_, opened):
        await asyncio.sleep(1)  # the index catches up
        assert await values(opened.lookup, KEYS) == KEYS

    simulate(scenario)
    assert sum(type(each) is MetadataRequest for each in requests) <= 3
    assert 3 <= sum(type(each) is LookupRequest for each in requests) <= 6


def test_a_get_never_joins_a_request_that_was_sent_before_it_began():
    async def scenario(cluster, opened):
        lookup, producer = opened.lookup, opened.producer
        acknowledged = 0

        async def write():
            nonlocal acknowledged
            for number in range(1, 60):
                await producer.send("t", b"%d" % number, key=b"0")
                acknowledged = number

        async def read():
            while not writing.done():
                least = acknowledged
                assert int((await lookup.get("t", b"0")).value) >= least
                await asyncio.sleep(cluster.random.random() * 0.01)

        writing = asyncio.create_task(write())
        await asyncio.gather(writing, *(read() for _ in range(8)))

    simulate(scenario, faults=Faults(stall_probability=0.1, stall_s_max=0.1))


def test_a_cancelled_get_leaves_every_other_get_its_own_value():
    """redis-py returned the response of a cancelled command to the next caller."""

    async def scenario(cluster, opened):
        for count in (1, 1, 20) * 10:
            keys = cluster.random.sample(KEYS, count)
            tasks = [asyncio.create_task(opened.lookup.get("t", key)) for key in keys]
            await asyncio.sleep(cluster.random.choice((0, 0.00001, 0.001)))
            for task in tasks[::2]:
                task.cancel()
            assert await values(opened.lookup, KEYS[:2]) == KEYS[:2]
            assert [(await task).value for task in tasks[1::2]] == keys[1::2]

    simulate(scenario)


def test_gets_continue_if_the_application_cancels_their_request_before_it_is_sent():
    async def scenario(cluster, opened):
        await values(opened.lookup, KEYS[:1])
        others = asyncio.all_tasks()
        tasks = [asyncio.create_task(opened.lookup.get("t", key)) for key in KEYS[:5]]
        await asyncio.sleep(0)
        began_s = cluster.now_s
        for task in asyncio.all_tasks() - others - set(tasks):
            task.cancel()
        assert [(await task).value for task in tasks] == KEYS[:5]
        assert cluster.now_s - began_s < 1

    simulate(scenario)


def test_one_keys_failure_or_wait_does_not_reach_the_others():
    async def scenario(cluster, opened):
        lookup = opened.lookup
        await opened.producer.send("t", b"free", key="k", partition=1)
        await values(lookup, KEYS[:9])
        async with opened.producer.transaction() as transaction:
            await transaction.send("t", b"held", key="k", partition=0)
            await transaction._client._flush(None)  # else a small batch waits for the end
            began_s = cluster.now_s
            patient, impatient, missing, *free = (
                asyncio.create_task(lookup.get(topic, "k", partition=number, timeout=timeout))
                for topic, number, timeout in (
                    ("t", 0, 30),
                    ("t", 0, 3),
                    ("missing", 0, 30),
                    ("t", 1, 30),
                    ("t", 1, 30),
                )
            )
            assert [(await each).value for each in free] == [b"free"] * 2
            assert cluster.now_s - began_s < 0.05
            with pytest.raises(TopicNotFoundError):
                await missing
            assert (await lookup.get("t", "k", partition=1, timeout=0.05)).value == b"free"
            with pytest.raises(IndexNotReadyError, match="transaction"):
                await impatient
            assert cluster.now_s - began_s == pytest.approx(3, abs=0.01)
        assert (await patient).value == b"held"

    simulate(scenario)


def test_values_that_exceed_one_response_all_arrive_without_a_pause():
    async def scenario(cluster, opened):
        large = [key * 900_000 for key in KEYS[:10]]
        for key, value in zip(KEYS, large, strict=False):
            await opened.producer.send("t", value, key=key)
        await values(opened.lookup, KEYS[20:29])
        began_s = cluster.now_s
        assert await values(opened.lookup, KEYS[:10]) == large
        assert cluster.now_s - began_s < 0.025

    simulate(scenario, faults=Faults(latency_max_s=0.0001))


def test_keys_that_together_exceed_the_request_limit_are_all_answered():
    async def scenario(_, opened):
        keys = [key.ljust(1000) for key in KEYS[:100]]
        await opened.producer.send("t", b"found", key=keys[50])
        found = await asyncio.gather(*(opened.lookup.get("t", key) for key in keys))
        assert [each.key for each in found if each] == [keys[50]]

    simulate(scenario, request_bytes_max=65_536)


@pytest.mark.parametrize("fault", ["kill", "pause", "isolate"])
@pytest.mark.parametrize("count", [1, 30])
def test_gets_follow_a_failover(fault, count):
    async def scenario(cluster, opened):
        await values(opened.lookup, KEYS[:1])
        getattr(cluster, fault)(await leader_of(opened.admin))
        began_s = cluster.now_s
        assert await values(opened.lookup, KEYS[:count]) == KEYS[:count]
        await opened.producer.send("t", b"new", key=KEYS[0])
        assert await values(opened.lookup, KEYS[:1] * count) == [b"new"] * count
        assert cluster.now_s - began_s < 10

    simulate(scenario, brokers=3, partitions=1)


def test_a_deposed_leader_that_the_client_still_reaches_gives_no_old_value():
    """NATS served former values from a restarted or partitioned replica."""

    async def scenario(cluster, opened):
        await values(opened.lookup, KEYS[:1])
        deposed = await leader_of(opened.admin)
        for other in cluster.machines.keys() - {deposed}:
            cluster.partition(deposed, other)
        await opened.producer.send("t", b"new", key=KEYS[0])
        assert await values(opened.lookup, KEYS[:1]) == [b"new"]

    simulate(scenario, brokers=3, partitions=1)


def test_gets_that_are_always_cancelled_early_find_the_new_leader():
    async def scenario(cluster, opened):
        await values(opened.lookup, KEYS[:1])
        cluster.pause(await leader_of(opened.admin))
        for _ in range(100):
            try:
                assert await asyncio.wait_for(values(opened.lookup, KEYS[:1]), 0.1) == KEYS[:1]
            except TimeoutError:
                continue
            return
        pytest.fail("the client has kept asking the paused broker")

    simulate(scenario, brokers=3, partitions=1)


def test_each_get_ends_at_its_own_timeout_and_leaves_no_cycle():
    async def scenario(cluster, opened):
        await values(opened.lookup, KEYS[:1])
        cluster.pause(1)
        began_s = cluster.now_s

        async def ends_at(timeout):
            try:
                await opened.lookup.get("t", "k", timeout=timeout)
            except RequestTimedOutError:
                return cluster.now_s - began_s

        timeouts = [2, 0.1, 8, 0.5]
        gc.collect()
        with collector_paused():
            assert await asyncio.gather(*map(ends_at, timeouts)) == pytest.approx(
                timeouts, abs=0.02
            )
            await asyncio.sleep(1)
            assert not [each for each in gc.get_objects() if type(each) is LookupRequest]
        cluster.resume(1)
        assert await values(opened.lookup, KEYS[:3]) == KEYS[:3]

    simulate(scenario)


@pytest.mark.parametrize("turns", [1, 2, 3])
def test_close_ends_waiting_gets_at_once(turns):
    async def scenario(cluster, opened):
        await values(opened.lookup, KEYS[:1])
        tasks = [asyncio.create_task(opened.lookup.get("t", key)) for key in KEYS[:5]]
        for _ in range(turns):
            await asyncio.sleep(0)
        began_s = cluster.now_s
        await opened.lookup.close()
        errors = await asyncio.gather(*tasks, return_exceptions=True)
        assert {type(each) for each in errors} == {ClientClosedError}
        assert cluster.now_s - began_s < 0.01

    simulate(scenario)


def test_gets_share_requests_with_eager_tasks(requests, broker, producer, new_topic):
    topic = new_topic()
    producer.submit_many(topic, KEYS[:50], KEYS[:50]).result()

    async def main():
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        async with AsyncLookup(broker.address, client_id="lookup") as lookup:
            assert await values(lookup, KEYS[:50], topic) == KEYS[:50]

    asyncio.run(main())
    assert len(requests) < 10
