"""Regression: an async ``run`` with a backlog starved its workers.

It polled for worker capacity in a loop that never awaited. Each ``await`` in the program took 20 ms
or more, and under virtual time the loop never ended.
"""

from __future__ import annotations

import asyncio
from random import Random

from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer, Record
from tests.cluster.calm import ScriptedCluster


def test_backlog_adds_no_delay_to_handlers() -> None:
    cluster = ScriptedCluster(3)
    address = cluster.hosts.bootstrap

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(address, random=Random(1)) as admin,
            AsyncProducer(address, random=Random(2)) as producer,
            AsyncConsumer(address, "t", group="g", start="earliest", random=Random(3)) as consumer,
        ):
            await admin.create_topic("t")
            for _ in range(500):
                await producer.submit("t", b"x")
            await producer.flush()
            times: list[float] = []

            async def handle(record: Record) -> None:
                await asyncio.sleep(0.001)
                times.append(asyncio.get_running_loop().time())
                if record.offset == 499:
                    consumer.stop()

            await consumer.run(handle, order="partition")
            assert times[-1] - times[0] < 0.6

    cluster.run(script)
