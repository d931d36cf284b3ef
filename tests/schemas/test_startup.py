"""The registry of a starting broker never reports a stored entry as missing."""

import asyncio

from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin


def test_lookup_waits_for_the_replay_of_the_metadata_log():
    cluster = SimulatedCluster(brokers=1)

    async def call(method, body=None, delay_s=0.0):
        await asyncio.sleep(delay_s)
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            return await admin.schema_registry(method, "/config/s", body)

    async def program():
        await call("PUT", {"compatibility": "FULL"})
        cluster.kill(1)
        cluster.machines[1].sync_delay_s = 0.1
        cluster.start(1)
        return await asyncio.gather(*(call("GET", delay_s=step / 50) for step in range(20)))

    assert cluster.run(program) == [{"compatibilityLevel": "FULL"}] * 20
