"""In simulation, clients of a paused leader fail over to its successor within three seconds.

The brokers use default timing: a session of 1.8 s, plus an election if the leader is also the
controller.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.config.broker import BrokerConfig
from streambus_client import AsyncConsumer, AsyncProducer
from tests.cluster.calm import ScriptedCluster, fault_free_shape
from tests.support.clients import TOPIC
from tests.support.slices import full_only

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from tests.cluster.hosts import Host

IN_ALL_S = 3.0
LATE_S = 1.6
"""Shortly before the pause is detected: a request sent now is the last to become overdue."""
NEVER_MS = 120_000
PATIENT: dict[str, Any] = {"request_timeout_ms": NEVER_MS, "connect_timeout_ms": NEVER_MS}


class Paused:
    """A cluster, clients of it, and how long each is without the leader that is paused."""

    def __init__(self, seed: int, *, controls: bool) -> None:
        session_ms = BrokerConfig(data_dir="any").broker_timeout_ms
        self.cluster = ScriptedCluster(seed, replace(fault_free_shape(), session_ms=session_ms))
        self.random = Random(seed)
        self.controls = controls
        self.waited_s: dict[str, float] = {}
        self._paused_s = 0.0

    def run(self) -> dict[str, float]:
        """Pause the leader; return each client's time to its first successful request."""
        self.cluster.run(self._script)
        return self.waited_s

    async def _script(self) -> None:
        cluster = self.cluster
        await cluster.ready()
        await cluster.clients.create_topic(replication_factor=3)
        await cluster.until(lambda: self._leader() is not None, "a leader")
        await self._hand_over()
        bootstrap = cluster.hosts.bootstrap
        async with (
            AsyncProducer(bootstrap, random=Random(1), **PATIENT) as alone,
            AsyncProducer(bootstrap, random=Random(2), **PATIENT) as batched,
            AsyncProducer(bootstrap, random=Random(3), **PATIENT) as late,
            AsyncProducer(bootstrap, random=Random(4), **PATIENT) as fresh,
            AsyncConsumer(bootstrap, TOPIC, random=Random(5), **PATIENT) as reader,
            AsyncConsumer(
                bootstrap, TOPIC, random=Random(6), prefetch_bytes_max=0, **PATIENT
            ) as late_reader,
        ):
            for producer in (alone, batched, late):
                await producer.send(TOPIC, b"before")
            await (await batched.submit(TOPIC, b"before"))
            for consumer in (reader, late_reader):
                await consumer.poll(timeout=1.0)
            leader = self._leader()
            assert leader is not None
            await asyncio.sleep(self.random.random())
            leader.process.pause()
            self._paused_s = cluster.simulation.loop.time()
            await asyncio.gather(
                self._measure("send", 0, lambda: alone.send(TOPIC, b"1")),
                self._measure("submit", 0, lambda: self._submit(batched)),
                self._measure("first send", 0, lambda: fresh.send(TOPIC, b"3")),
                self._measure("late send", LATE_S, lambda: late.send(TOPIC, b"4")),
                self._measure("poll", 0, lambda: self._next(reader)),
                self._measure("late poll", LATE_S, lambda: self._next(late_reader)),
            )

    async def _measure(self, what: str, wait_s: float, act: Callable[[], Awaitable[Any]]) -> None:
        await asyncio.sleep(wait_s)
        await act()
        self.waited_s[what] = self.cluster.simulation.loop.time() - self._paused_s

    async def _submit(self, producer: AsyncProducer) -> None:
        await (await producer.submit(TOPIC, b"2"))

    async def _next(self, consumer: AsyncConsumer) -> None:
        while not any(each.value != b"before" for each in await consumer.poll(timeout=0.5)):
            pass

    def _leader(self) -> Host | None:
        for host in self.cluster.hosts.all:
            replicas = host.node.replicas.values() if host.node is not None else ()
            if any(replica.leading is not None for replica in replicas):
                return host
        return None

    async def _hand_over(self) -> None:
        """Have the partition's leader be the controller, or another broker be it."""
        leader = self._leader()
        assert leader is not None
        others = [each for each in self.cluster.hosts.all if each is not leader]
        controller, wanted = self.cluster.controller(), leader if self.controls else others[0]
        if controller is not wanted:
            assert controller.broker is not None
            await controller.broker.quorum.server.transfer_leadership(wanted.node_id)
            assert self.cluster.controller() is wanted


@pytest.mark.parametrize(
    "controls", [pytest.param(False, marks=full_only), True], ids=["a-broker", "the-controller"]
)
def test_clients_fail_over_from_a_paused_leader_in_three_seconds(
    controls: bool,
) -> None:
    for seed in range(1, 5):
        waited_s = Paused(seed, controls=controls).run()
        print(f"seed {seed}: {waited_s}")
        assert max(waited_s.values()) < IN_ALL_S, f"seed {seed}: {waited_s}"
