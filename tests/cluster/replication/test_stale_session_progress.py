"""Regression: a follower with a new disk joined the ISR based on its old disk's progress.

After the follower lost power, the leader did not know that the connection was dead. Progress on
that connection still counted after the follower had registered with another disk, so it could have
been elected with an empty log (KIP-903, fencing stale replicas).
"""

from __future__ import annotations

import asyncio
import contextlib
from random import Random

from streambus_client import AsyncAdmin, AsyncProducer
from streambus_client.errors import ClientError
from tests.cluster.calm import ScriptedCluster

TOPIC = "t"
_SILENCE_S = 2.0  # the last response to the dead connection has been sent


def test_follower_with_new_disk_joins_isr_only_when_caught_up() -> None:
    cluster = ScriptedCluster(21)
    hosts, network = cluster.hosts, cluster.simulation.network

    async def script() -> None:
        await cluster.ready()
        async with (
            AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin,
            AsyncProducer(hosts.bootstrap, acks="all", random=Random(2)) as producer,
        ):
            await admin.create_topic(TOPIC, partitions=1, replication_factor=3)
            for _ in range(10):
                await producer.send(TOPIC, b"x")
            state = cluster.controller().node.state  # type: ignore[union-attr]  # it serves
            leader, keeper, follower = map(
                hosts.hosts.__getitem__, state.topics[TOPIC].partitions[0].replicas
            )
            with contextlib.suppress(ClientError):  # it is that already
                await admin.alter_member(keeper.node_id, "transfer")
            await cluster.until(lambda: cluster.controller() is keeper, "it is the controller")
        assert leader.node is not None
        (replica,) = leader.node.replicas.values()
        assert replica.leading is not None
        hosts.kill(follower, power_loss=True)
        await cluster.until(lambda: len(replica.record.in_sync) == 2, "the others go on")
        await asyncio.sleep(_SILENCE_S)
        hosts.wipe(follower, "its disk is gone")
        network.slow(follower.name, leader.name, 0.5)
        hosts.start(follower)
        await cluster.until(lambda: len(replica.record.in_sync) == 3, "it is taken in")
        assert follower.node is not None
        (copy,) = follower.node.replicas.values()
        assert copy.stored.durable == 10

    cluster.run(script)


def test_new_fetch_session_ends_the_followers_old_one():
    """Otherwise the old connection's late close would discard the new session's progress."""
    cluster = ScriptedCluster(1)

    async def script():
        await cluster.ready()
        await cluster.clients.create_topic(replication_factor=3)
        controller = cluster.controller()
        leader = cluster.machines[controller.node.state.partition(TOPIC, 0).leader]
        follower = next(each for each in cluster.hosts.all if each not in (leader, controller))

        def connections():
            sessions = leader.node.fetch_sessions._sessions
            return {key for key, each in sessions.items() if each.broker_id == follower.node_id}

        await cluster.until(connections, "the first session")
        old = connections()
        cluster.simulation.network.silence(leader.name, follower.name)
        await cluster.until(lambda: connections() - old, "a new session", within_s=60)
        assert not connections() & old

    cluster.run(script)
