"""Regression: an admin blamed a healthy broker for a connection that died before the request.

It reported a replica mismatch, reported the broker as not live, or omitted its partitions.
"""

from __future__ import annotations

import asyncio
from random import Random
from typing import TYPE_CHECKING

import pytest

from streambus_client import AsyncAdmin, TopicPartition
from tests.cluster.calm import ScriptedCluster
from tests.cluster.hosts import PORT

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

WHERE = TopicPartition("t", 0)


async def is_alike(admin: AsyncAdmin) -> bool:
    return not (await admin.compare_replicas(WHERE, (1, 2, 3)))[1]


async def is_live(admin: AsyncAdmin) -> bool:
    return [each.live for each in await admin.health()] == [True] * 3


async def is_listed(admin: AsyncAdmin) -> bool:
    return bool((await admin.copy_progress([TopicPartition("alone", 0)])).copies)


@pytest.mark.parametrize("is_well", [is_alike, is_live, is_listed])
def test_broker_is_not_blamed_after_power_cut(
    is_well: Callable[[AsyncAdmin], Awaitable[bool]],
) -> None:
    cluster = ScriptedCluster(1)
    hosts = cluster.hosts

    async def script() -> None:
        await cluster.ready()
        controller = cluster.controller()
        host = next(each for each in hosts.all if each is not controller)
        async with AsyncAdmin(f"{controller.name}:{PORT}", random=Random(1)) as admin:
            await admin.create_topic("t")
            await admin.create_topic("alone", replication_factor=1)
            await admin.reassign({TopicPartition("alone", 0): (host.node_id,)})
            await asyncio.sleep(3)  # virtual time
            assert await is_well(admin)
            hosts.kill(host, power_loss=True)
            hosts.start(host)
            await cluster.ready()
            assert await is_well(admin)
            hosts.kill(host, power_loss=False)
            assert not await is_well(admin)

    cluster.run(script)
