"""A lower replication factor kept a dead replica instead of a live one: the move never ended."""

import pytest

from streambus_broker.controller import commands as c
from tests.support.cluster_state import apply, cluster, fence, part


@pytest.mark.parametrize("place", [0, 1, 2])
def test_the_dead_replica_is_dropped_and_its_broker_can_be_removed(place: int) -> None:
    state = cluster(3)
    before = part(state).replicas
    dead = before[place]
    fence(state, dead)
    apply(state, c.SetReplicationFactor("t", 2))
    live = tuple(each for each in before if each != dead)
    assert (part(state).replicas, part(state).in_sync) == (live, live)
    apply(state, c.RemoveBroker(dead))
