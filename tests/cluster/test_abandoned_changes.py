"""A change whose client has reported a timeout does not start when the cluster recovers."""

import asyncio

import pytest

from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin, TopicPartition
from streambus_client.errors import ClientError

CHANGES = {
    "rebalance": lambda admin: admin.rebalance(),
    "replace": lambda admin: admin.replace_broker(1, 2),
    "factor": lambda admin: admin.set_replication_factor("t", 3),
    "create": lambda admin: admin.create_topic("u"),
    "delete": lambda admin: admin.delete_topic("t"),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("stalled", ["controller", "followers"])
def test_a_change_that_timed_out_never_starts(change, stalled):
    cluster = SimulatedCluster(1)

    async def program():
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("t", partitions=3, replication_factor=1)
            await admin.reassign({TopicPartition("t", each): (1,) for each in range(3)})
            await asyncio.sleep(2)
            async with AsyncAdmin(
                cluster.address, request_timeout_ms=300, random=cluster.random
            ) as hasty:
                paused = {(await hasty.describe_cluster()).controller}
                if stalled == "followers":
                    paused = set(cluster.machines) - paused
                for node in paused:
                    cluster.pause(node)
                with pytest.raises(ClientError):
                    await CHANGES[change](hasty)
                await asyncio.sleep(0.05)
                for node in paused:
                    cluster.resume(node)
                await asyncio.sleep(3)
            assert [each.name for each in await admin.list_topics()] == ["t"]
            assert {e.replicas for e in (await admin.describe_topic("t")).partitions} == {(1,)}

    cluster.run(program)
