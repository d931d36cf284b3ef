"""A program polled after the revocation of a partition that its open transaction had read from.

The poll repeatedly treated the revocation as a new event. With nothing to read it never waited, and
the async client blocked its event loop meanwhile.
"""

from __future__ import annotations

import asyncio
from random import Random

from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer
from tests.cluster.calm import ScriptedCluster


def test_held_partition_wakes_no_poll_until_the_transaction_ends() -> None:
    cluster = ScriptedCluster(3)
    address = cluster.hosts.bootstrap

    def member(number: int) -> AsyncConsumer:
        return AsyncConsumer(address, "t", group="g", start="earliest", random=Random(number))

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(address, random=Random(1)) as admin,
            AsyncProducer(address, random=Random(2)) as producer,
            member(3) as first,
            member(4) as second,
        ):
            await admin.create_topic("t", partitions=2)
            for partition in range(2):
                await producer.send("t", b"x", partition=partition)
            async with producer.transaction(first):
                count = 0
                while count < 2:
                    count += len(await first.poll(timeout=1))
                await second.poll(timeout=1)
                await asyncio.sleep(1)
                await first.poll(timeout=0.1)
                assert first._member is not None
                assert not first._member.group.has_updates()
            assert first._member.group.has_updates()

    cluster.run(script)
