"""A commit response was lost, and the machine was suspended until the outcome had expired.

The retry was told "aborted". A program that sent its records again doubled them.
"""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from streambus_broker import broker
from streambus_broker.coordinators.txn import state
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer
from streambus_client.errors import TransactionUncertainError
from tests.cluster.calm import CLIENTS, ScriptedCluster


def test_the_outcome_is_uncertain(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(broker, "EXPIRE_S", 0.5)
    monkeypatch.setattr(state, "KEEP_MS", 1000)
    cluster = ScriptedCluster(3)
    address, network = cluster.hosts.bootstrap, cluster.simulation.network
    hosts = [each.name for each in cluster.hosts.all]
    clock = {"now_ms": 1_700_000_000_000}

    def wake_up() -> None:
        clock["now_ms"] += 2 * 3_600_000  # the monotonic clock misses that time
        for host in hosts:
            network.cut(host, CLIENTS)
        network.heal()

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(address, random=Random(1)) as admin,
            AsyncProducer(
                address, batch_bytes_max=200, random=Random(2), now_ms=lambda: clock["now_ms"]
            ) as producer,
        ):
            await admin.create_topic("t", partitions=1)
            async with producer.transaction() as transaction:  # connects to the coordinator
                await transaction.send("t", b"first")
            with pytest.raises(TransactionUncertainError, match="was aborted"):
                async with producer.transaction() as transaction:
                    await transaction.send("t", bytes(300))  # a full batch leaves
                    await asyncio.sleep(0.5)
                    for host in hosts:
                        network.block(host, CLIENTS)
                    asyncio.get_running_loop().call_later(15, wake_up)
        async with AsyncConsumer(address, "t", start="earliest", random=Random(3)) as consumer:
            values: list[bytes | None] = []
            while records := await consumer.poll(timeout=2):
                values += [each.value for each in records]
        assert values == [b"first", bytes(300)]

    cluster.run(script)
