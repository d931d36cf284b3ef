"""A transaction within its own timeout is healthy, however long that timeout is."""

import asyncio

import pytest

from streambus_broker.testing import SimulatedCluster
from tests.support.slices import full_only
from tests.transactions.test_late_markers import Writer, arranged, place


@pytest.mark.parametrize("is_busy", [pytest.param(False, marks=full_only), True])
def test_health_stays_green_until_the_commit(is_busy):
    cluster = SimulatedCluster(1, transaction_timeout_ms=2_000)
    writer = Writer(cluster, "t")

    async def program():
        async with arranged(cluster, writer) as admin:
            await writer.send(b"first")
            for turn in range(12):
                await asyncio.sleep(3)
                if is_busy:
                    await writer.send(b"more")
                if turn == 5:
                    await place(admin, writer.coordinator, 3, 1, 2)
                health = await admin.cluster_health()
                assert (health.healthy, health.can_read) == (True, True), health.problems
            assert "transaction_open" in {each.code for each in health.warnings}
            await writer.end(commit=True)

    cluster.run(program, limit_s=120)
