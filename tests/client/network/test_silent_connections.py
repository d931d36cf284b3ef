"""Every client resumes within seconds when a proxy stops forwarding its open connections."""

import asyncio

import pytest

from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer, AsyncQueueConsumer

CLIENT = "10.9.0.1"


def run(scenario, brokers=1):
    cluster = SimulatedCluster(1, brokers=brokers)

    def silence():
        for machine in cluster.machines.values():
            cluster.simulation.network.silence(CLIENT, machine.name)

    async def program():
        async with (
            AsyncAdmin(cluster.address, random=cluster.random) as admin,
            AsyncProducer(cluster.address, random=cluster.random) as producer,
        ):
            await admin.create_queue("q", "t")
            await scenario(cluster, admin, producer, silence)

    async def main():
        await cluster.process("client", CLIENT).start(program)

    cluster.run(main, limit_s=400)


async def transact(_admin, producer):
    async with producer.transaction() as transaction:
        await transaction.send("t", b"x")


async def submit(_admin, producer):
    await producer.submit("t", b"x")
    await producer.flush()


CALLS = {
    "send": lambda _, producer: producer.send("t", b"x"),
    "submit": submit,
    "transaction": transact,
    "offsets": lambda admin, _: admin.offsets("t"),
    "topic": lambda admin, _: admin.describe_topic("t"),
    "groups": lambda admin, _: admin.list_groups(),
    "queue": lambda admin, _: admin.describe_queue("q"),
    "grants": lambda admin, _: admin.alter_grants("ann", add=["read t"]),
}


@pytest.mark.parametrize("name", CALLS)
def test_a_call_continues_on_a_new_connection(name):
    async def scenario(cluster, admin, producer, silence):
        await CALLS[name](admin, producer)
        await asyncio.sleep(2)
        silence()
        async with asyncio.timeout(8):
            await CALLS[name](admin, producer)

    run(scenario)


@pytest.mark.parametrize("brokers", [1, 3])
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (AsyncConsumer, {"start": "earliest"}),
        (AsyncConsumer, {"start": "earliest", "group": "g"}),
        (AsyncQueueConsumer, {"group": "q"}),
    ],
)
def test_a_consumer_resumes(kind, options, brokers):
    async def scenario(cluster, admin, producer, silence):
        await producer.send("t", b"before")
        async with kind(cluster.address, "t", random=cluster.random, **options) as consumer:
            assert await consumer.poll(timeout=10)
            poll = asyncio.create_task(consumer.poll(timeout=8))
            await asyncio.sleep(0.1)
            silence()
            async with AsyncProducer(cluster.address, random=cluster.random) as other:
                await other.send("t", b"after")  # the response on the silent connection is lost
            await asyncio.sleep(2)
            if kind is AsyncQueueConsumer:  # the others report it once the fetch has timed out
                assert any("leader" in each.what for each in consumer.health().waiting)
            assert [record.value for record in await poll] == [b"after"]

    run(scenario, brokers)
