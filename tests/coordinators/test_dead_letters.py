"""A failed record is dead-lettered once, even if its worker is killed at any point."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

import anyio
import pytest

from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer
from tests.support.slices import sliced

if TYPE_CHECKING:
    from streambus_client import Record

RECORDS = 12
_BAD = (3, 4, 7)


class DeadLetterRun:
    """One run: the first worker dies after the given time, and a second one takes over."""

    def __init__(self, seed: int, lives_s: float | None) -> None:
        self._cluster = SimulatedCluster(brokers=1, seed=seed, transaction_timeout_ms=5_000)
        self._lives_s = lives_s  # None: until the first dead letter can be read
        self._dead: list[bytes | None] = []

    def run(self) -> list[bytes | None]:
        """Give the dead letters."""

        async def program() -> None:
            cluster = self._cluster
            async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
                await admin.create_topic("t")
                await admin.create_topic("dead")
            async with AsyncProducer(cluster.address, random=cluster.random) as producer:
                for number in range(RECORDS):
                    await producer.send("t", b"%d" % number)
            reader = cluster.process("reader", "10.0.1.9")
            reader.start(self._read)
            first = cluster.process("first", "10.0.1.2")
            first.start(self._work, Random(1))
            if self._lives_s is None:
                while not self._dead:
                    await anyio.sleep(0.001)
            else:
                await anyio.sleep(self._lives_s)
            first.kill()
            second = cluster.process("second", "10.0.1.3")
            second.start(self._work, Random(2))
            await anyio.sleep(30)  # the group waits for a session of the first one to end
            second.kill()
            reader.kill()

        self._cluster.run(program)
        return self._dead

    async def _read(self) -> None:
        address = self._cluster.address
        async with AsyncConsumer(address, "dead", start="earliest", random=Random(3)) as consumer:
            async for record in consumer:
                self._dead.append(record.value)

    async def _work(self, random: Random) -> None:
        async with AsyncConsumer(
            self._cluster.address, "t", group="g", start="earliest", random=random
        ) as consumer:
            await consumer.run(_handle, workers=2, dead_letters="dead")


async def _handle(record: Record) -> None:
    await anyio.sleep(0.01)
    if record.offset in _BAD:
        raise ValueError(record.offset)


def test_dead_lettered_record_is_not_redelivered() -> None:
    assert sorted(DeadLetterRun(1, None).run()) == [b"3", b"4", b"7"]  # type: ignore[type-var]  # bytes


@pytest.mark.parametrize("seed", range(sliced(ci=2, full=6)))
def test_killed_worker_dead_letters_each_record_once(seed: int) -> None:
    lives_s = 0.02 + 0.015 * seed + Random(seed).random() * 0.02
    assert sorted(DeadLetterRun(seed, lives_s).run()) == [b"3", b"4", b"7"]  # type: ignore[type-var]  # bytes
