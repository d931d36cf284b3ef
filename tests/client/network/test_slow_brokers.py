"""Clients reach a broker that is far away or slow, however short the program's own waits are."""

from __future__ import annotations

import anyio
import pytest

from streambus_broker.testing import Faults, SimulatedCluster
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer


@pytest.mark.parametrize("group", [None, "g"])
@pytest.mark.parametrize("round_trip_s", [0.15, 0.4, 0.8])
def test_short_polls_get_records_also_after_a_restart(
    round_trip_s: float, group: str | None
) -> None:
    cluster = SimulatedCluster(brokers=1, seed=1)

    async def pass_on(value: bytes, producer: AsyncProducer, consumer: AsyncConsumer) -> None:
        with anyio.fail_after(60):
            await producer.submit("t", value)
            await producer.flush()
            async with producer.transaction() as transaction:
                await transaction.send("t", b"in a transaction")
            while value not in [each.value for each in await consumer.poll(timeout=0.05)]:
                pass

    async def program() -> None:
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("t", partitions=1)
        cluster.simulation.network.use(Faults(round_trip_s / 2, round_trip_s / 2))
        async with (
            AsyncProducer(cluster.address, random=cluster.random) as producer,
            AsyncConsumer(
                cluster.address, "t", group=group, start="earliest", random=cluster.random
            ) as consumer,
        ):
            await pass_on(b"before", producer, consumer)
            cluster.kill(1)
            cluster.start(1)
            await pass_on(b"after", producer, consumer)

    cluster.run(program)
