"""An unclean election took a log that it had not compared; the fuller one dropped its records."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from streambus_client import AsyncAdmin, AsyncProducer, TopicPartition
from tests.cluster.calm import ScriptedCluster, fault_free_shape

if TYPE_CHECKING:
    from streambus_broker.controller.state import ClusterState

CONTROLLER, SHORTER, LONGER, LOST = 1, 4, 5, 6
WHERE = TopicPartition("t", 0)


async def lose_all(cluster: ScriptedCluster, admin: AsyncAdmin) -> ClusterState:
    """Let the replicas die one after the other, each with one more record."""
    hosts, replicas = cluster.hosts, (SHORTER, LONGER, LOST)
    node = hosts.hosts[CONTROLLER].node
    assert node is not None
    state = node.state

    def is_fenced(number: int) -> bool:
        return number not in state.live_brokers

    await admin.alter_member(CONTROLLER, "transfer")
    await admin.create_topic("t", config={"min_insync_replicas": 1})
    await admin.reassign({WHERE: replicas})
    await cluster.until(lambda: state.partition(*WHERE).in_sync == replicas, "the move")
    async with AsyncProducer(hosts.bootstrap, random=Random(2)) as producer:
        for number in replicas:
            await producer.send("t", b"")
            hosts.kill(hosts.hosts[number], power_loss=False)
            await cluster.until(partial(is_fenced, number), "the fence")
    return state


def test_a_shorter_log_returns_during_the_election() -> None:
    """Slow voters keep its registration uncommitted while the logs are compared."""
    cluster = ScriptedCluster(3, replace(fault_free_shape(voters=3, joined=3), session_ms=3000))
    hosts = cluster.hosts

    async def script() -> None:
        await cluster.ready()
        async with AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin:
            state = await lose_all(cluster, admin)
            hosts.start(hosts.hosts[LONGER])
            await cluster.until(lambda: LONGER in state.live_brokers, "the return")
            await asyncio.sleep(1)  # for the commands that follow a registration
            await admin.describe_cluster()
            controller = hosts.hosts[CONTROLLER]
            for voter in (2, 3):
                cluster.simulation.network.slow(hosts.hosts[voter].name, controller.name, 0.2)
            raft = controller.broker.quorum.server
            last = raft.metrics().status.last
            hosts.start(hosts.hosts[SHORTER])
            await cluster.until(lambda: raft.metrics().status.last > last, "its registration")
            assert SHORTER not in state.live_brokers
            await admin.elect_leaders([WHERE], unclean=True)
            assert SHORTER in state.live_brokers
            assert state.partition(*WHERE).leader == LONGER

    cluster.run(script)
