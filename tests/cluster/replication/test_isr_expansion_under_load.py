"""A follower joined the ISR without all committed records.

A leader that requests an ISR expansion must count both sets until the response arrives. It forgot
the request when another partition of the topic changed. The new member could then lack records that
the old ISR had committed, and electing it would have lost them. There was also a window of one
event loop iteration between deciding on the request and sending it.
"""

from __future__ import annotations

import asyncio

import pytest

from tests.cluster.calm import ScriptedCluster
from tests.support.clients import ProducerProfile
from tests.support.slices import sliced


@pytest.mark.parametrize("seed", range(sliced(ci=1, full=4)))
def test_in_sync_replicas_always_have_all_committed_records(seed: int) -> None:
    cluster = ScriptedCluster(seed)
    joined = 0

    async def script() -> None:
        nonlocal joined
        await cluster.ready()
        await cluster.clients.create_topic(replication_factor=3)
        writing = asyncio.create_task(cluster.clients.produce(0, ProducerProfile("all", 2000)))
        for _ in range(6):
            await cluster.until(lambda: look() == 3, "somebody leads, with all in sync")
            leader, follower = roles()
            ways = [(leader, follower), (follower, leader)]
            for way in ways:
                cluster.simulation.network.block(*way)
            await cluster.until(lambda: look() == 2, "the follower leaves the set")
            cluster.simulation.network.unblock(ways)
            await cluster.until(lambda: look() == 3, "the follower joins it again", 30.0)
            joined += 1
            for _ in range(200):
                look()
                await asyncio.sleep(0.000_1)
        cluster.clients.stopping = True
        await writing

    def roles() -> tuple[str, str]:
        for host in cluster.hosts.all:
            for replica in () if host.node is None else host.node.replicas.values():
                if replica.leading is not None:
                    stay = (host, cluster.controller())
                    other = next(each for each in cluster.hosts.all if each not in stay)
                    return host.name, other.name
        raise AssertionError("nobody leads")

    def look() -> int:
        """Check that all in-sync replicas hold the committed records; return their number."""
        size = 0
        for host in cluster.hosts.all:
            for replica in () if host.node is None else host.node.replicas.values():
                leading = replica.leading
                if leading is not None:
                    size = len(leading.in_sync)
                    for member in leading.in_sync - {leading.broker_id}:
                        durable = leading.followers[member].durable
                        assert durable < 0 or durable >= leading.high_watermark
        return size

    cluster.run(script)
    assert joined == 6


def test_unrelated_change_does_not_complete_a_pending_request() -> None:
    cluster = ScriptedCluster(1)

    async def script() -> None:
        await cluster.ready()
        await cluster.clients.create_topic(replication_factor=3)
        writing = asyncio.create_task(cluster.clients.produce(0, ProducerProfile("all", 50)))
        await asyncio.sleep(1.0)
        host, replica = next(
            (host, replica)
            for host in cluster.hosts.all if host.node is not None
            for replica in host.node.replicas.values() if replica.leading is not None
        )  # fmt: skip
        assert host.node is not None
        assert replica.leading is not None
        replica.leading.set_pending_isr((1, 2, 3, 99))  # replica 99 has reported no progress yet
        host.node.roles.apply_all_metadata()
        watermark = replica.leading.high_watermark
        await asyncio.sleep(0.5)
        assert replica.leading.high_watermark == watermark
        assert replica.stored.log.next_offset > watermark
        replica.leading.clear_pending_isr()
        cluster.clients.stopping = True
        await writing

    cluster.run(script)
