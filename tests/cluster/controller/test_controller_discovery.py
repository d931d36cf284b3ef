"""A broker stayed fenced forever if the controller had joined or moved while it was away.

The controller's address was in the log, and the broker needed that address to get the log.
"""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from streambus_client import AsyncAdmin
from tests.cluster.calm import ScriptedCluster, fault_free_shape
from tests.support.slices import full_only


@pytest.mark.parametrize("absence", [pytest.param("killed", marks=full_only), "paused"])
def test_controller_address_is_learned_from_another_broker(absence: str) -> None:
    cluster = ScriptedCluster(5, fault_free_shape(3, joined=1))
    hosts = cluster.hosts
    away, new = hosts.hosts[3], hosts.hosts[4]

    async def script() -> None:
        hosts.kill(new, power_loss=False)  # before it has joined
        await cluster.until(lambda: all(map(cluster.has_session, (1, 2, 3))), "the first three")
        if absence == "killed":
            hosts.kill(away, power_loss=False)
        else:
            away.process.pause()
        await asyncio.sleep(30)  # no connection to it is left
        hosts.start(new)
        await cluster.until(lambda: cluster.has_session(4), "the fourth joins")
        async with AsyncAdmin("10.0.0.1:9092", random=Random(1)) as admin:
            await admin.alter_member(4, "promote")
            await asyncio.sleep(2)
            await admin.alter_member(4, "transfer")
        if absence == "killed":
            hosts.start(away)
        else:
            away.process.resume()
        assert new.node is not None
        state = new.node.state
        await cluster.until(lambda: 3 in state.live_brokers, "it is back", within_s=60)
        assert cluster.controller() is new

    cluster.run(script)
