"""A move kept a dead replica that still counted as in sync, and deleted the live ones."""

from __future__ import annotations

from random import Random

import pytest

from streambus_broker.controller import commands as c
from streambus_client import AsyncAdmin, AsyncProducer, TopicPartition
from streambus_protocol import ErrorCode
from tests.broker.matrices import diagonal
from tests.cluster.calm import ScriptedCluster, fault_free_shape
from tests.support.cluster_state import (
    apply,
    cluster,
    fence,
    in_sync,
    part,
    refused,
    topic_of,
)

DEAD = 4


@diagonal
@pytest.mark.parametrize("power_loss", [False, True])
@pytest.mark.parametrize("factor", [1, 2, None])
def test_a_broker_dies_just_before(factor: int | None, power_loss: bool) -> None:
    """The controller has not fenced the broker yet. Without a factor, the operator names it."""
    world = ScriptedCluster(1, fault_free_shape(voters=3, joined=1))
    hosts, where, replicas = world.hosts, TopicPartition("t", 0), (DEAD, 2, 3)

    async def script() -> None:
        await world.ready()
        node = hosts.hosts[1].node
        assert node is not None
        state = node.state
        async with (
            AsyncAdmin(hosts.bootstrap, random=Random(1)) as admin,
            AsyncProducer(hosts.bootstrap, random=Random(2)) as producer,
        ):
            await admin.create_topic("t")
            await admin.reassign({where: replicas})
            await world.until(
                lambda: "t" in state.topics and state.partition(*where).leader == DEAD, "the move"
            )
            await producer.send("t", b"")
            await admin.alter_member(1, "transfer")
            hosts.kill(hosts.hosts[DEAD], power_loss=power_loss)
            if factor:
                await admin.set_replication_factor("t", factor)
            else:
                await admin.reassign({where: (DEAD,)})
            await world.until(lambda: DEAD not in state.live_brokers, "the fence")
            assert state.partition(*where).in_sync == (2, 3)[:factor]
            assert (await producer.send("t", b"")).offset == 1

    world.run(script)


def test_a_fenced_replica_that_fills_the_in_sync_set_is_dropped() -> None:
    state = cluster(5, topic=False)
    apply(state, topic_of(factor=4))
    first, second, third, fourth = part(state).replicas
    fence(state, second, third)
    assert part(state).in_sync == (first, third, fourth)
    apply(state, c.SetReplicationFactor("t", 2))
    assert part(state).replicas == part(state).in_sync == (first, fourth)


def test_a_replica_that_catches_up_is_kept_before_a_fenced_one() -> None:
    state = cluster(3)
    first, second, third = part(state).replicas
    apply(state, in_sync(state, first, second))
    fence(state, second)
    apply(state, c.SetReplicationFactor("t", 2))
    apply(state, in_sync(state, first, third))
    assert part(state).replicas == part(state).in_sync == (first, third)


def test_an_assignment_to_a_fenced_replica_alone_is_refused() -> None:
    state = cluster(3, topic=False)
    apply(state, topic_of(factor=2))
    dead = part(state).replicas[1]
    fence(state, dead)
    assert dead in part(state).in_sync
    assert refused(state, c.Reassign((("t", 0, (dead,)),))) == ErrorCode.NOT_ENOUGH_REPLICAS
