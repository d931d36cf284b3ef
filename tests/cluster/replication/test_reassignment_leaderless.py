"""Moves and unclean elections: one never ended, and one deleted the logs before the election."""

from __future__ import annotations

from streambus_broker.controller import commands as c
from tests.support.cluster_state import (
    apply,
    cluster,
    fence,
    in_sync,
    part,
    register,
    topic_of,
)


def test_an_unclean_election_ends_the_replacement_of_a_dead_broker() -> None:
    """The new leader has no in-sync set to ask for, so no later command would end the move."""
    state = cluster(3, topic=False)
    apply(state, topic_of(factor=1))
    (dead,) = part(state).replicas
    new = min(state.live_brokers - {dead})
    fence(state, dead)
    apply(state, c.ReplaceBroker(dead, new))
    apply(state, c.ElectLeaders(None, unclean=True, fullest=(("t", 0, new),)))
    assert (part(state).replicas, part(state).leader) == ((new,), new)
    apply(state, c.RemoveBroker(dead))


def test_no_replica_is_dropped_while_none_is_in_sync() -> None:
    """The last in-sync replica has lost its disk. Only the election finds the fullest log."""
    state = cluster(3)
    apply(state, c.AlterTopic("t", -1, {"min_insync_replicas": 1}, (), 1000))
    lost, shorter, fullest = part(state).replicas
    fence(state, shorter, fullest, lost)
    for broker in (register(shorter), register(fullest), register(lost, storage=b"empty")):
        apply(state, broker)
    assert not part(state).in_sync
    apply(state, c.SetReplicationFactor("t", 1))
    assert fullest in part(state).replicas
    apply(state, c.ElectLeaders(None, unclean=True, fullest=(("t", 0, fullest),)))
    apply(state, in_sync(state, fullest, shorter))
    assert part(state).replicas == part(state).in_sync == (shorter,)
