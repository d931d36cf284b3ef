"""A promotion was refused permanently if the new broker had not answered the controller yet."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from streambus_client import AsyncAdmin
from streambus_client.errors import BrokerError
from tests.cluster.calm import ScriptedCluster, fault_free_shape


def test_a_late_broker_is_promoted_and_a_silent_one_is_not() -> None:
    cluster = ScriptedCluster(5, fault_free_shape(1, joined=1))
    new = cluster.hosts.hosts[2]

    async def script() -> None:
        await cluster.until(lambda: cluster.has_session(2), "the second joins")
        new.process.pause()
        await asyncio.sleep(10)
        async with AsyncAdmin("10.0.0.1:9092", random=Random(1)) as admin:
            with pytest.raises(BrokerError, match="would stop the cluster"):
                await admin.alter_member(2, "promote")
            asyncio.get_running_loop().call_later(1, new.process.resume)
            await admin.alter_member(2, "promote")

    cluster.run(script)
