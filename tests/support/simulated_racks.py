"""A simulated cluster whose brokers are in racks and on hosts."""

import asyncio
from contextlib import suppress

from streambus_broker.liveness.registration import RemovedBrokerError
from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, AsyncProducer, TopicPartition
from tests.support.layouts import crowding, sites


class Racks(SimulatedCluster):
    """A cluster that the first brokers found, and the others join. A start reads ``layout``."""

    def __init__(self, layout, seed=1, founders=3, **settings):
        super().__init__(seed, brokers=len(sites(layout)), **settings)
        self.layout = layout
        self._founders = self._voters.split(",")[:founders]

    async def _serve(self, machine, random):
        node, rack, host = sites(self.layout)[machine.node_id - 1]
        joins = node > len(self._founders)
        seed = self.address.split(",")[0] if joins else ""
        self._voters = "" if joins else ",".join(self._founders)
        self._settings |= {"rack": rack or "", "host_id": host or "", "join": seed}
        with suppress(RemovedBrokerError):
            await super()._serve(machine, random)
        self.simulation.loop.call_soon(machine.process.kill)

    def play(self, scenario):
        async def program():
            async with AsyncAdmin(self.address, random=self.random) as admin:
                await admin.create_topic("t", partitions=6)
                await self.write(admin)
                await asyncio.sleep(4)
                await scenario(admin)

        self.run(program)

    async def write(self, admin):
        async with AsyncProducer(self.address, random=self.random) as producer:
            for number in range(6):
                await producer.send("t", b"x", partition=number)
        await admin.reset_group("g", {TopicPartition("t", 0): 0})

    async def relabel(self, layout):
        """Restart the brokers one by one in their new domains."""
        changed = sorted(set(sites(layout)) - set(sites(self.layout)))
        self.layout = layout
        for node, _, _ in changed:
            self.kill(node)
            self.start(node)
            await asyncio.sleep(4)

    async def worst(self, admin, topic):
        partitions = (await admin.describe_topic(topic)).partitions
        return max(crowding(self.layout, each.replicas) for each in partitions)


async def voters(admin):
    return {e.node_id for e in (await admin.describe_cluster()).members if e.role == "voter"}


async def margins(admin):
    health = await admin.cluster_health()
    return health.can_lose_broker, health.can_lose_rack, {each.code for each in health.warnings}
