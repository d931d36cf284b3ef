"""``send(timeout=)`` ends every kind of wait. Without it, each of these calls takes ten minutes."""

import asyncio

import pytest

from streambus_broker.testing import SimulatedCluster
from streambus_client import Admin, AsyncAdmin, AsyncProducer, Consumer, Json, Topic
from streambus_client.errors import ClientError, InvalidArgumentError
from tests.client.both import maybe_await, run_on
from tests.support.line import Line

PATIENT = {"delivery_timeout_ms": 600_000, "request_timeout_ms": 600_000}
each_shell = pytest.mark.parametrize("shell", ["blocking", "asyncio", "trio"])


@pytest.fixture(scope="module")
def proxied():
    with Line(mbit=1000) as line, line.broker() as address:
        yield line, address


@pytest.fixture
def site(proxied, request):
    line, address = proxied
    topic = request.node.name.replace("[", "-").rstrip("]")
    line.silent.clear()
    with Admin(address) as admin:
        admin.create_topic(topic, partitions=1)
    return line, address, topic


@pytest.mark.parametrize("wait", ["connection", "schema", "delay", "response", "batch", "buffer"])
@each_shell
def test_wait_ends_and_the_next_record_is_last(site, shell, wait):
    line, address, topic = site

    async def scenario(clients):
        sizes = {"buffer_bytes_max": 2_000, "batch_bytes_max": 1_000}
        async with clients.producer(address, **PATIENT, **sizes) as producer:
            if wait != "connection":
                await maybe_await(producer.send(topic, b"first", key="k", timeout=60))
            line.silent.add(address)
            if wait in ("batch", "buffer"):
                size_bytes = 2_000 if wait == "buffer" else 1
                await maybe_await(producer.submit(topic, bytes(size_bytes), key="k"))
            record = (Topic(topic, value=Json(int)), 1) if wait == "schema" else (topic, b"late")
            delay_ms = 1 if wait == "delay" else None
            with pytest.raises(ClientError) as failure:
                await maybe_await(producer.send(*record, key="k", delay_ms=delay_ms, timeout=0.05))
            line.silent.clear()
            last = await maybe_await(producer.send(topic, b"last", key="k"))
        values = []
        with Consumer(address, topic, start="earliest") as consumer:
            while len(values) <= last.offset:
                values += [each.value for each in consumer.poll(timeout=1)]
        assert values[-1] == b"last"
        assert values.count(b"late") <= failure.value.maybe_written

    run_on(shell, scenario)


@each_shell
def test_full_socket_ends_a_send_without_acks(site, shell):
    line, address, topic = site

    async def fill(producer):
        for _ in range(200):
            await maybe_await(producer.send(topic, bytes(900_000), timeout=0.1))

    async def scenario(clients):
        async with clients.producer(address, acks=0, **PATIENT) as producer:
            await maybe_await(producer.send(topic, b"first"))
            line.silent.add(address)
            with pytest.raises(ClientError):
                await fill(producer)
            line.silent.clear()

    run_on(shell, scenario)


@pytest.mark.parametrize("timeout", [0, -1, "1", float("nan")])
@each_shell
def test_invalid_timeout_is_refused(proxied, shell, timeout):
    async def scenario(clients):
        async with clients.producer(proxied[1]) as producer:
            with pytest.raises(InvalidArgumentError, match="timeout"):
                await maybe_await(producer.send("t", b"", timeout=timeout))

    run_on(shell, scenario)


@pytest.mark.parametrize(("timeout", "options"), [(0.25, {}), (5, {"retries_max": 0})])
def test_next_send_finds_the_successor_of_a_hung_leader(timeout, options):
    cluster = SimulatedCluster(1)

    async def program():
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("jobs", partitions=1, replication_factor=3)
            leader = (await admin.describe_topic("jobs")).partitions[0].leader
        async with AsyncProducer(cluster.address, random=cluster.random, **options) as producer:
            await producer.send("jobs", b"first")
            cluster.pause(leader)
            with pytest.raises(ClientError):
                await producer.send("jobs", b"late", timeout=timeout)
            await asyncio.sleep(10)
            assert (await producer.send("jobs", b"last", timeout=timeout)).offset >= 1
        cluster.resume(leader)

    cluster.run(program)


def test_next_send_avoids_a_hung_broker_for_metadata():
    cluster = SimulatedCluster(1)

    async def program():
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("jobs", partitions=1, replication_factor=3)
        async with AsyncProducer(cluster.address, random=cluster.random) as producer:
            await producer.send("jobs", b"first")
            view = producer._session.cluster
            hung = next(n for n, each in view.brokers.items() if each == view.candidates()[0])
            cluster.pause(hung)
            await asyncio.sleep(10)
            view.mark_stale("jobs")
            with pytest.raises(ClientError):
                await producer.send("jobs", b"late", timeout=0.5)
            assert (await producer.send("jobs", b"last", timeout=0.5)).offset >= 1
        cluster.resume(hung)

    cluster.run(program)
