"""Transactions run while partitions and coordinators move, and one broker has stale metadata.

The controller briefly cannot reach that broker. Its lease is still valid, so it leads, follows and
coordinates using stale metadata. Leadership also moves away and back while brokers learn of it at
different times or cannot reach each other. At the end no transaction is open, and each outcome
matches the one reported to its producer.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from dataclasses import dataclass, field, replace
from itertools import count
from random import Random

from streambus_client import AsyncAdmin, AsyncConsumer, AsyncProducer, TopicPartition
from streambus_client.errors import ClientError
from streambus_protocol import COORDINATION_TOPIC
from tests.cluster.calm import ScriptedCluster, fault_free_shape
from tests.cluster.hosts import PORT, Host

_TOPIC = "t"
_PRODUCERS = 3
_ROUNDS = 7
_RECORD_BYTES = 300
"""More than a batch takes, so that records leave before their transaction ends."""


class _AbortError(Exception):
    """A producer aborts its transaction."""


@dataclass
class Outcome:
    """The statistics of a run."""

    acknowledged: int
    consumed: int
    virtual_s: float
    counts: Counter[str]
    lines: list[str] = field(repr=False)


class MovesScenario:
    """One run; see the module docstring.

    Args:
        seed: Determines the whole run.
        duration_s: About how many virtual seconds partitions move; None for the usual.
        keep_trace: Keep the trace as text.
    """

    def __init__(
        self, seed: int, duration_s: float | None = None, *, keep_trace: bool = False
    ) -> None:
        shape = replace(fault_free_shape(), session_ms=1800)
        self._cluster = ScriptedCluster(seed, shape, keep_trace=keep_trace)
        self.simulation = self._cluster.simulation
        self._rng = Random(seed)
        self._rounds = _ROUNDS if duration_s is None else round(duration_s)
        self._is_over = False
        self._told: dict[bytes, tuple[bool | None, int]] = {}  # committed, and how many records
        self._read: Counter[bytes] = Counter()
        self._counts: Counter[str] = Counter()

    def run(self) -> Outcome:
        """Run it.

        Raises:
            AssertionError: A transaction hangs, or counts otherwise than its producer was told.
        """
        self._cluster.run(self._script, 900)
        for name, (committed, records) in self._told.items():
            allowed = {True: (records,), False: (0,), None: (0, records)}[committed]
            assert self._read[name] in allowed, (name, committed, records, self._read[name])
        return Outcome(
            sum(records for committed, records in self._told.values() if committed),
            self._read.total(),
            self.simulation.loop.time(),
            self._counts,
            self.simulation.lines,
        )

    def _new_rng(self) -> Random:
        return Random(self._rng.getrandbits(32))

    async def _script(self) -> None:
        cluster, address = self._cluster, self._cluster.hosts.bootstrap
        await cluster.ready()
        controller = cluster.controller().name
        async with AsyncAdmin(f"{controller}:{PORT}", random=self._new_rng()) as admin:
            await admin.create_topic(_TOPIC, partitions=2)
            await admin.reset_group("first", {})  # has the coordination log made
            producing = asyncio.gather(*map(self._produce, range(_PRODUCERS)))
            await asyncio.sleep(0.5)
            for _ in range(self._rounds):
                move = self._rng.choice((self._move_with_stale_broker, self._move_there_and_back))
                await move(admin, controller)
            self._is_over = True
            await producing
        await cluster.until(self._nothing_is_open, "the end of all transactions", 25, 0.2)
        async with AsyncConsumer(
            address, _TOPIC, start="earliest", random=self._new_rng()
        ) as consumer:
            while records := await consumer.poll(timeout=2):
                self._read.update((record.value or b"").strip() for record in records)

    async def _produce(self, number: int) -> None:
        rng, address = self._new_rng(), self._cluster.hosts.bootstrap
        names = (b"%d-%d" % (number, each) for each in count())
        async with AsyncProducer(address, batch_bytes_max=200, random=rng) as producer:
            while not self._is_over:
                name, partitions = next(names), rng.sample((0, 1), rng.choice((1, 2, 2)))
                transaction = producer.transaction()
                with contextlib.suppress(ClientError, _AbortError):
                    async with transaction:
                        for each in partitions:
                            await transaction.send(
                                _TOPIC, name.ljust(_RECORD_BYTES), partition=each
                            )
                            await asyncio.sleep(rng.choice((0, 0, 0.002, 0.05, 0.3)))
                        if rng.random() < 0.3:
                            raise _AbortError
                self._told[name] = transaction.committed, len(partitions)

    async def _move_with_stale_broker(self, admin: AsyncAdmin, controller: str) -> None:
        """Move partitions up to three times, mostly while one broker cannot hear of it."""
        rng, network, hosts = self._rng, self.simulation.network, self._cluster.hosts.all
        if rng.random() < 0.8:
            network.block(controller, rng.choice([h.name for h in hosts if h.name != controller]))
            self._counts["old metadata"] += 1
        for _ in range(rng.randint(1, 3)):
            moves = {
                where: rng.sample([host.node_id for host in hosts], rng.choice((1, 2, 2, 3)))
                for where in self._busy_partitions()
                if rng.random() < 0.6
            }
            with contextlib.suppress(ClientError):
                if moves:
                    await admin.reassign(moves)
                    self._counts["move"] += len(moves)
                await asyncio.sleep(rng.random() * 0.2)
                if rng.random() < 0.5:
                    await admin.elect_leaders()
        await asyncio.sleep(rng.random() * 0.8)
        network.heal()
        await asyncio.sleep(rng.random() * 0.3)

    async def _move_there_and_back(self, admin: AsyncAdmin, controller: str) -> None:
        """Let two brokers swap the lead of partitions twice, under slow or cut connections."""
        rng, network, hosts = self._rng, self.simulation.network, self._cluster.hosts.all
        chosen = [where for where in self._busy_partitions() if rng.random() < 0.6]
        first, second = rng.sample(hosts, 2)

        async def let_lead(leader: Host, follower: Host) -> None:
            with contextlib.suppress(ClientError):
                if chosen:
                    await admin.reassign(dict.fromkeys(chosen, (leader.node_id, follower.node_id)))
                    self._counts["move"] += len(chosen)
                await admin.elect_leaders()
            await asyncio.sleep(rng.random() * 0.4)

        await let_lead(first, second)
        late = rng.choice([host.name for host in hosts if host.name != controller])
        network.slow(controller, late, rng.random() * 0.6)
        if rng.random() < 0.5:
            network.partition(first.name, second.name)
            await asyncio.sleep(rng.random() * 0.2)
        await let_lead(second, first)
        await let_lead(first, second)
        self._counts["there and back"] += 1
        network.heal()
        await asyncio.sleep(rng.random() * 0.3)

    def _busy_partitions(self) -> list[TopicPartition]:
        """The topic's partitions, and those of the coordination log that have been written."""
        return sorted(
            {
                TopicPartition(*where)
                for host in self._cluster.hosts.all
                if host.node is not None
                for where, log in host.node.logs.items()
                if where[0] == _TOPIC or (where[0] == COORDINATION_TOPIC and log.next_offset)
            }
        )

    def _nothing_is_open(self) -> bool:
        nodes = [host.node for host in self._cluster.hosts.all if host.node is not None]
        return not any(log.transactions.open for node in nodes for log in node.logs.values())
