"""Administrative operations that run on a simulated cluster during faults."""

from __future__ import annotations

import asyncio
import contextlib
from random import Random
from typing import TYPE_CHECKING

from streambus_client import AsyncAdmin, TopicPartition
from streambus_client.errors import ClientError
from tests.support.clients import TOPIC

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from typing import Any, Literal

    from streambus_broker.testing import SimulatedProcess, Simulation
    from tests.cluster.hosts import Host, Hosts
    from tests.cluster.shape import Shape

    MemberAction = Literal["promote", "demote"]

_ADMIN_S = 3.0


class Operators:
    """The operators' actions; a part of the nemesis.

    Args:
        simulation: The world.
        hosts: The machines.
        shape: The cluster's configuration.
        process: From where they ask.

    Attributes:
        asking: How many requests are under way.
    """

    def __init__(
        self, simulation: Simulation, hosts: Hosts, shape: Shape, process: SimulatedProcess
    ) -> None:
        self.simulation = simulation
        self.hosts = hosts
        self.shape = shape
        self._process = process
        self._random = simulation.random
        self._tasks: list[asyncio.Task[Any]] = []
        self.asking = 0

    def _spawn(self, fault: Coroutine[Any, Any, None]) -> None:
        """Run a fault in the background, so that the next one can overlap it."""
        task = asyncio.ensure_future(fault)
        task.add_done_callback(lambda done: done.cancelled() or done.result())
        self._tasks.append(task)

    def _pick_host(self) -> Host:
        return self._random.choice(self.hosts.all)

    async def _transfer(self) -> None:
        node_id = self._pick_host().node_id
        self._call_admin(lambda admin: admin.alter_member(node_id, "transfer"))

    async def _elect(self) -> None:
        self._call_admin(lambda admin: admin.elect_leaders())

    async def _reassign(self) -> None:
        brokers = [host.node_id for host in self.hosts.all]
        target = self._random.sample(brokers, self.shape.replication_factor)
        partition = self._random.randrange(self.shape.partitions)
        where = TopicPartition(TOPIC, partition)
        self._call_admin(lambda admin: admin.reassign({where: target}))
        if self._random.random() < 0.3:
            self._spawn(self._call_off(lambda admin: admin.reassign({where: None})))

    async def _vote(self) -> None:
        """A broker gets a vote, or loses it."""
        action: MemberAction = self._random.choice(("promote", "demote"))
        node_id = self._pick_host().node_id
        if action == "demote" and self.hosts.rebuilding is not None:
            return  # the remaining majority might depend on a lost disk
        self._call_admin(lambda admin: admin.alter_member(node_id, action))

    async def _replace(self) -> None:
        """A broker takes everything over from another, which is removed, and rejoins."""
        if self.hosts.rebuilding is not None:
            return  # as in `_vote`
        brokers = [host.node_id for host in self.hosts.all]
        old, new = self._random.sample(brokers, 2)
        self._call_admin(lambda admin: admin.replace_broker(old, new))
        if self._random.random() < 0.3:
            self._spawn(self._call_off(lambda admin: admin.cancel_replacement(old)))

    async def _remove(self) -> None:
        """A broker that holds nothing is removed; it rejoins."""
        held = {
            each
            for host in self.hosts.all if host.node is not None
            for replica in host.node.replicas.values()
            for each in replica.record.replicas
        }  # fmt: skip
        free = [host.node_id for host in self.hosts.all if host.node_id not in held]
        if free and self.hosts.rebuilding is None:
            node_id = self._random.choice(free)
            self._call_admin(lambda admin: admin.alter_member(node_id, "remove"))

    async def _call_off(self, request: Any) -> None:
        await asyncio.sleep(self._random.random())
        self._call_admin(request)

    def _call_admin(self, request: Any) -> None:
        random = Random(self._random.random())

        async def ask() -> None:
            async with AsyncAdmin(
                self.hosts.bootstrap,
                request_timeout_ms=1000,
                connect_timeout_ms=500,
                random=random,
            ) as admin:
                with contextlib.suppress(ClientError, TimeoutError):
                    async with asyncio.timeout(_ADMIN_S):
                        await request(admin)

        def done(_: object) -> None:
            self.asking -= 1

        self.asking += 1
        task = self._process.start(ask)
        task.add_done_callback(done)
        self._tasks.append(task)
