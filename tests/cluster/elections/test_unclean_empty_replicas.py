"""An unclean election chose a replica that was known to be empty; the full one then truncated."""

from streambus_broker.controller import commands as c
from tests.support.cluster_state import apply, cluster, fence, part, register


def test_a_broker_with_a_new_disk_comes_last() -> None:
    state = cluster(3)
    first, second, behind = part(state).replicas
    fence(state, behind, second, first)
    apply(state, register(behind))
    apply(state, register(first, b"new disk"))
    apply(state, register(second, b"another new disk"))
    assert (part(state).leader, part(state).in_sync) == (-1, ())
    apply(state, c.ElectLeaders(None, unclean=True))
    assert part(state).leader == behind


def test_a_replica_that_a_move_adds_comes_last() -> None:
    state = cluster(3)
    apply(state, register(4))
    first, second, behind = part(state).replicas
    apply(state, c.Reassign((("t", 0, (4, second, behind)),)))
    fence(state, behind, second, first)
    apply(state, register(behind))
    apply(state, c.ElectLeaders(None, unclean=True))
    assert part(state).leader == behind
