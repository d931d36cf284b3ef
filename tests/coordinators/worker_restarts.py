"""Successive workers read a partition; each stops in a different way, and the next resumes.

Finished records are not redelivered, but records in progress are. Records finished since the last
commit may be redelivered only after a kill.
"""

from __future__ import annotations

from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING

import anyio

from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer

if TYPE_CHECKING:
    from streambus_broker.testing import SimulatedProcess

RECORDS = 60


class HandlerError(Exception):
    """The exception raised by a failing handler."""


class WorkerRestarts:
    """One run; see the module docstring."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        self._cluster = SimulatedCluster(brokers=1, seed=seed)
        self._next = 0  # the record that has to come now
        self._is_in_hand = False  # never completes: its worker will be killed
        self._may_repeat = False

    def run(self) -> int:
        """Run until all records are finished, and return the number of worker starts."""
        lives = 0

        async def program() -> None:
            nonlocal lives
            cluster = self._cluster
            async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
                await admin.create_topic("t")
            async with AsyncProducer(cluster.address, random=cluster.random) as producer:
                for number in range(RECORDS):
                    await producer.send("t", b"%d" % number)
            while self._next < RECORDS:
                lives += 1
                await self._run_worker(cluster.process(f"worker-{lives}", f"10.0.1.{lives}"))

        self._cluster.run(program)
        return lives

    async def _run_worker(self, process: SimulatedProcess) -> None:
        """Let one worker read some records, and end."""
        ends = self._random.choice((self._leaves, self._fails, self._is_killed))
        count = min(self._random.randint(1, 15), RECORDS - self._next)
        work = process.start(ends, Random(self._random.random()), count)
        self._is_in_hand = False
        with suppress(HandlerError):
            while not self._is_in_hand and not work.done():
                await anyio.sleep(0.1)
            if work.done():
                work.result()
        self._may_repeat = self._is_in_hand
        process.kill()

    def _consumer(self, random: Random) -> AsyncConsumer:
        return AsyncConsumer(self._cluster.address, "t", group="g", start="earliest", random=random)

    def _on_record(self, offset: int) -> None:
        """A record is handed out."""
        if self._may_repeat:
            assert offset <= self._next, f"{offset} came, and {self._next} was never finished"
            self._may_repeat = False
            self._next = offset
        assert offset == self._next, f"{offset} came, and it was the turn of {self._next}"

    async def _leaves(self, random: Random, count: int) -> None:
        """Commit the finished records, and leave."""
        async with self._consumer(random) as consumer:
            while count > 0:
                for record in await consumer.poll(min(count, 3)):
                    self._on_record(record.offset)
                    self._next += 1
                    count -= 1
            await consumer.commit()

    async def _fails(self, random: Random, count: int) -> None:
        """Raise in the middle of a record."""
        async with self._consumer(random) as consumer:
            async for record in consumer:
                self._on_record(record.offset)
                count -= 1
                if not count:
                    raise HandlerError
                self._next += 1

    async def _is_killed(self, random: Random, count: int) -> None:
        """End without a word, in the middle of a record and between two commits."""
        async with self._consumer(random) as consumer:
            async for record in consumer:
                self._on_record(record.offset)
                await anyio.sleep(0.2)
                count -= 1
                if not count:
                    self._is_in_hand = True
                    await anyio.sleep_forever()
                self._next += 1
