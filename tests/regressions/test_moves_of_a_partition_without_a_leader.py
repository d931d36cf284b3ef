"""Moves and unclean elections: one never ended, and one deleted the logs before the election."""

from __future__ import annotations

from streambus_broker.controller import commands as c
from tests.cluster.test_state import apply, cluster, fence, part, topic_of


def test_an_unclean_election_ends_the_replacement_of_a_dead_broker() -> None:
    """The new leader has no in-sync set to ask for, so no later command would end the move."""
    state = cluster(3, topic=False)
    apply(state, topic_of(factor=1))
    (dead,) = part(state).replicas
    new = min(state.living - {dead})
    fence(state, dead)
    apply(state, c.ReplaceBroker(dead, new))
    apply(state, c.ElectLeaders(None, unclean=True, fullest=(("t", 0, new),)))
    assert (part(state).replicas, part(state).leader) == ((new,), new)
    apply(state, c.RemoveBroker(dead))
