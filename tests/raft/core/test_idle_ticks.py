"""Idle ticks, and how long a leader waits for a late quorum."""

from __future__ import annotations

from random import Random

import pytest

from streambus_raft import Role
from tests.raft.cluster import Cluster


@pytest.mark.parametrize("seed", range(20))
def test_quiet_ticks_change_nothing(seed: int) -> None:
    random = Random(seed)
    cluster = Cluster()
    quiet_ticks = 0
    for _ in range(60):
        match random.randrange(4):
            case 0:
                cluster.isolate(random.choice((1, 2, 3)))
            case 1:
                cluster.heal()
            case 2:
                for leader in cluster.leaders():
                    cluster[leader].core.propose(b"x")
                cluster.settle()
            case _:
                cluster.tick(random.randrange(1, 15))
        box = cluster[random.choice((1, 2, 3))]
        before, quiet = box.core.status(), box.core.quiet_ticks()
        for _ in range(quiet):
            box.core.tick(cluster.now)
        after = box.core.status()
        assert not box.core.has_ready()
        assert (after.role, after.term, after.leader) == (before.role, before.term, before.leader)
        quiet_ticks += quiet
    assert quiet_ticks > 60


def test_sole_member_has_maximum_idle_ticks() -> None:
    cluster = Cluster((1,))
    cluster.tick_until_leader()
    cluster.tick(30)
    assert cluster[1].core.quiet_ticks() == 100


def test_leader_wait_for_late_quorum_is_bounded() -> None:
    cluster = Cluster(election_ticks=10, quorum_ticks=30)
    leader = cluster.elect(1)
    cluster.isolate(1)
    cluster.tick(25, only=(1,))
    assert leader.role == Role.LEADER
    cluster.heal()
    cluster.tick(11, only=(1,))
    cluster.isolate(1)
    cluster.tick(25, only=(1,))
    assert leader.role == Role.LEADER, "what it heard in between counts"
    cluster.tick(15, only=(1,))
    assert cluster.leaders() == []
