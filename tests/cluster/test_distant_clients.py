"""In simulation: clients far from their brokers, on slow lines, and after hosts go silent."""

import asyncio
from itertools import permutations

import pytest

from streambus_broker.network.peers import PeerError, connect
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer, AsyncQueueConsumer
from streambus_protocol import (
    COORDINATION_TOPIC,
    MetadataRequest,
    MetadataResponse,
    coordination_partition,
)
from tests.broker.matrices import diagonal
from tests.support.slices import full_only

CLIENT = "10.9.0.1"


def run(cluster, scenario, round_trip_s):
    async def program():
        for machine in cluster.machines.values():
            cluster.simulation.network.set_distance(CLIENT, machine.name, round_trip_s)
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(cluster.address, random=cluster.random) as producer,
        ):
            await scenario(admin, producer)

    async def main():
        await cluster.process("client", CLIENT).start(program)

    cluster.run(main, limit_s=400)


async def work(cluster, count, job_s):
    """Run one worker for so many jobs; return the time at which each ended."""
    ends = {}

    async def handle(record):
        await asyncio.sleep(job_s)
        ends[record.offset] = cluster.now_s
        if len(ends) == count:
            queue.stop()

    async with AsyncQueueConsumer(cluster.address, "t", group="q", random=cluster.random) as queue:
        await queue.run(handle)
    return sorted(ends.values())


@diagonal
@pytest.mark.parametrize("round_trip_s", [0.03, 0.08, 0.3])
@pytest.mark.parametrize("job_s", [0.02, 0.35])
def test_distant_queue_worker_stays_busy(round_trip_s, job_s):
    cluster, count = SimulatedCluster(1, brokers=1), int(8 / job_s)

    async def scenario(admin, producer):
        await admin.create_topic("t")
        for _ in range(count):
            await producer.submit("t", b"job")
        ends = (await work(cluster, count, job_s))[count // 2 :]
        assert (len(ends) - 1) * job_s / (ends[-1] - ends[0]) > 0.8

    run(cluster, scenario, round_trip_s)


def test_queue_with_short_locks_drains_over_a_slow_line():
    cluster = SimulatedCluster(1, brokers=1)

    async def scenario(admin, producer):
        await admin.create_queue("q", "t", lock_duration_ms=2000)
        for _ in range(400):
            await producer.submit("t", cluster.random.randbytes(10_000))
        await producer.flush()
        route = cluster.machines[1].name, CLIENT
        line = cluster.simulation.network.limit_bandwidth([route], 125_000)
        await work(cluster, 400, 0)
        assert line.sent_bytes < 5_000_000

    run(cluster, scenario, 0.03)


def test_large_record_crosses_a_slow_line_once():
    cluster = SimulatedCluster(1)

    async def scenario(admin, producer):
        await admin.create_topic("t")
        routes = [(CLIENT, each.name) for each in cluster.machines.values()]
        line = cluster.simulation.network.limit_bandwidth(routes, 20_000)
        await producer.send("t", cluster.random.randbytes(900_000))
        assert line.sent_bytes < 1_000_000

    run(cluster, scenario, 0.03)


def test_connection_is_not_idle_while_a_response_is_sent():
    cluster = SimulatedCluster(1, brokers=1, idle_timeout_ms=20_000)

    async def scenario(admin, producer):
        await admin.create_topic("t")
        for _ in range(2):
            await producer.send("t", cluster.random.randbytes(900_000))
        cluster.simulation.network.limit_bandwidth([(cluster.machines[1].name, CLIENT)], 50_000)
        async with AsyncConsumer(cluster.address, "t", start=0, random=cluster.random) as consumer:
            assert await consumer.poll(timeout=50)

    run(cluster, scenario, 0.03)


def test_request_between_brokers_times_out_only_on_silence():
    cluster = SimulatedCluster(1, brokers=1)
    host, network = cluster.machines[1].name, cluster.simulation.network
    request = MetadataRequest(tuple(f"{number:0200}" for number in range(500)))  # 5 s each way

    async def scenario(*_):
        network.limit_bandwidth(permutations((CLIENT, host)), 20_000)
        link = await connect(host, 9092, cluster_id=None, expect=1, timeout_s=1)
        assert len((await link.request(request, MetadataResponse, 1)).topics) == 500
        network.silence(CLIENT, host)
        began_s = cluster.now_s
        with pytest.raises(PeerError):
            await link.request(request, MetadataResponse, 1)
        assert cluster.now_s - began_s == pytest.approx(1, abs=0.01)
        link.close()

    run(cluster, scenario, 0.03)


@pytest.mark.parametrize("role", ["coordinator", pytest.param("controller", marks=full_only)])
def test_clients_resume_within_five_seconds_after_two_hosts_go_silent(role):
    cluster = SimulatedCluster(1, brokers=5)
    options = {"random": cluster.random}

    async def timed(call):
        began_s = cluster.now_s
        await call
        return round(cluster.now_s - began_s, 2)

    async def read_all(consumer, value):
        partitions = set()
        while len(partitions) < 5:
            for record in await consumer.poll(timeout=0.5):
                consumer.done(record)
                if record.value == value:
                    partitions.add(record.partition)
        await consumer.commit()

    async def scenario(admin, producer):
        def write_all(value):
            return asyncio.gather(*(producer.send("t", value, partition=n) for n in range(5)))

        await admin.create_topic("t", partitions=5, replication_factor=5)
        async with (
            AsyncConsumer(cluster.address, "t", group="g", start="earliest", **options) as member,
            AsyncQueueConsumer(cluster.address, "t", group="q", **options) as queue,
        ):
            await asyncio.gather(write_all(b"0"), read_all(member, b"0"), read_all(queue, b"0"))
            await asyncio.sleep(3 + 3 * cluster.random.random())
            shards = (await admin.describe_topic(COORDINATION_TOPIC)).partitions
            first = shards[coordination_partition("g")].leader
            if role == "controller":
                first = (await admin.describe_cluster()).controller
            used = [shards[coordination_partition(name)].replicas for name in "gq"]
            others = [n for n in cluster.machines if not any({n, first} <= set(r) for r in used)]
            for node_id in (first, next(n for n in others if n != first)):
                cluster.kill(node_id, power_loss=True)
                cluster.simulation.network.set_down(cluster.machines[node_id].name, True)
            calls = {
                "write": write_all(b"1"),
                "member": read_all(member, b"1"),
                "queue": read_all(queue, b"1"),
                "controller": admin.create_topic("new", replication_factor=1),
                "offsets": admin.offsets("t"),
            }
            took_s = dict(
                zip(calls, await asyncio.gather(*map(timed, calls.values())), strict=True)
            )
            assert max(took_s.values()) < 5, took_s

    run(cluster, scenario, 0.03)
