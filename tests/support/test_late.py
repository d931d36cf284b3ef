"""The simulated network delivers delayed bytes after their sender has given up."""

import asyncio

import pytest

from streambus_broker.testing import Faults, SimulatedCluster, Simulation
from streambus_client import AsyncAdmin, AsyncProducer
from streambus_protocol import ApiKey
from tests.support.late import carries

SERVER, CLIENT = "10.0.0.1", "10.0.0.2"


@pytest.mark.parametrize("is_random", [False, True])
@pytest.mark.parametrize("ending", ["close", "abort", "kill"])
def test_delayed_bytes_arrive_after_the_retry_and_before_the_close(ending, is_random):
    simulation = Simulation(1, Faults(split_probability=0, late_probability=float(is_random)))
    loop, network, events = simulation.loop, simulation.network, []

    class Receiver(asyncio.Protocol):
        def data_received(self, data):
            events.append(data)

        def connection_lost(self, _):
            events.append("closed")

    async def send(data):
        transport, _ = await loop.create_connection(asyncio.Protocol, SERVER, 7)
        transport.write(data)
        return transport

    async def main():
        await loop.create_server(Receiver, SERVER, 7)
        if not is_random:
            network.delay_next(lambda *write: write == (CLIENT, SERVER, b"first"), 3)
        process = simulation.process("client", CLIENT)
        transport = await process.start(send, b"first")
        network.use(Faults(split_probability=0))
        transport.write(b"second")
        getattr(process if ending == "kill" else transport, ending)()
        await send(b"retry")
        await asyncio.sleep(12)

    simulation.run(main)
    assert events == [b"retry", b"first", b"second", "closed"]
    assert simulation.counts["delivery after close"] == 1


@pytest.mark.parametrize(("acks", "copies"), [(1, 2), ("all", 1)])
def test_broker_handles_a_request_that_arrives_after_its_retry(acks, copies):
    cluster = SimulatedCluster(brokers=1)

    async def program():
        async with AsyncAdmin(cluster.address) as admin:
            await admin.create_topic("orders", partitions=1)
        async with AsyncProducer(
            cluster.address, acks=acks, request_timeout_ms=1000, random=cluster.random
        ) as producer:
            await producer.send("orders", b"first")
            delay = cluster.simulation.network.delay_next(carries(ApiKey.PRODUCE))
            assert (await producer.send("orders", b"late")).offset == 1
            assert delay.caught
            delay.release()
            await asyncio.sleep(2)
            assert (await producer.send("orders", b"last")).offset == 1 + copies

    cluster.run(program)
