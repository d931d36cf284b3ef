"""A single broker holds metadata requests until it has started, so that clients do not back off."""

import asyncio

import pytest

from streambus_broker.testing import SimulatedCluster
from streambus_client import AsyncAdmin


@pytest.mark.parametrize("lists_topics", [False, True])
def test_an_early_client_is_served_without_a_retry(lists_topics):
    cluster = SimulatedCluster(1, brokers=1)

    async def program():
        async with AsyncAdmin(cluster.address, random=cluster.random) as admin:
            await admin.create_topic("orders", partitions=3)
        cluster.kill(1)
        cluster.machines[1].sync_delay_s = 0.2
        cluster.start(1)
        await asyncio.sleep(0.1)
        assert cluster.machines[1].broker is None
        began_s = cluster.now_s
        backoff = {"retry_backoff_ms": 20_000, "retry_backoff_ms_max": 20_000}
        async with AsyncAdmin(cluster.address, random=cluster.random, **backoff) as admin:
            if lists_topics:
                assert [each.name for each in await admin.list_topics()] == ["orders"]
            else:
                assert len((await admin.describe_topic("orders")).partitions) == 3
        assert cluster.now_s - began_s < 2

    cluster.run(program)
