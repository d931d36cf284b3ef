"""The election rule in the state machine: a replica leads only with proof."""

from dataclasses import replace

import pytest

from streambus_broker.controller import commands as c
from streambus_broker.controller.state import ClusterState
from tests.support.cluster_state import apply, fence, in_sync, part, register, topic_of


def cluster(level=3):
    state = ClusterState()
    apply(state, c.FormCluster("id", level))
    for broker in (1, 2, 3):
        apply(state, replace(register(broker), level_max=3))
    apply(state, topic_of())
    apply(state, c.Reassign((("t", 0, (1, 2, 3)),)))
    apply(state, c.ElectLeaders(None, unclean=False))
    assert part(state).leader == 1
    return state


def restart(state, *brokers, **fields):
    for broker in brokers:
        command = replace(register(broker), incarnation=b"%d" % state.index, level_max=3)
        apply(state, replace(command, **fields))


def comparison(state, logs):
    record = part(state)
    ends = tuple((broker, *end) for broker, end in logs.items())
    return c.ElectByLogs((("t", 0, record.partition_id, record.partition_epoch, ends),))


def test_a_clean_stop_is_proof_only_for_the_registered_incarnation():
    state = cluster()
    restart(state, 1, stopped_cleanly=b"i")
    assert (part(state).leader, part(state).unproven) == (1, ())
    restart(state, 1, stopped_cleanly=b"i")
    assert (part(state).leader, part(state).unproven) == (2, (1,))


def test_a_clean_stop_does_not_restore_a_lost_proof():
    state = cluster()
    restart(state, 2)
    restart(state, 2, stopped_cleanly=state.brokers[2].incarnation)
    assert part(state).unproven == (2,)


@pytest.mark.parametrize(
    ("logs", "leader"),
    [
        ({1: (5, 10)}, -1),
        ({1: (5, 10), 3: (5, 11)}, 3),
        ({1: (5, 99), 2: (6, 11)}, 2),
        ({3: (5, 10), 2: (5, 10)}, 2),
        ({1: (5, 10), 2: (-1, 20)}, 2),
        ({1: (-1, 10), 2: (5, 20)}, 2),
        ({1: (5, 10), 4: (5, 10)}, -1),
    ],
)
def test_the_greatest_of_enough_logs_leads(logs, leader):
    state = cluster()
    restart(state, 1, 2, 3)
    apply(state, comparison(state, logs))
    assert part(state).leader == leader
    assert set(part(state).unproven) == {1, 2, 3} - {leader}


def test_a_comparison_is_void_after_a_restart_and_elects_no_fenced_broker():
    state = cluster()
    restart(state, 1, 2, 3)
    stale = comparison(state, {1: (5, 10), 2: (5, 11)})
    restart(state, 2)
    apply(state, stale)
    assert part(state).leader == -1
    fence(state, 2)
    apply(state, comparison(state, {1: (5, 10), 2: (5, 11)}))
    assert part(state).leader == -1


def test_a_member_leaves_only_when_enough_proven_ones_remain():
    state = cluster()
    restart(state, 2)
    fence(state, 3)
    assert part(state).in_sync == (1, 2, 3)
    asked = in_sync(state, 1, 2)
    apply(state, replace(asked, members=(asked.members[0], (2, -1))))
    assert (part(state).in_sync, part(state).unproven) == ((1, 2, 3), (2,))
    apply(state, in_sync(state, 1, 2))
    assert (part(state).in_sync, part(state).unproven) == ((1, 2), ())


def test_a_move_does_not_leave_only_unproven_replicas():
    state = cluster()
    restart(state, 2)
    apply(state, c.Reassign((("t", 0, (2,)),)))
    assert part(state).replicas == (2, 1, 3)
    apply(state, in_sync(state, 1, 2, 3))
    assert (part(state).replicas, part(state).leader) == ((2,), 2)


def test_an_unclean_election_needs_no_proof():
    state = cluster()
    fence(state, 3, 2, 1)
    restart(state, 1)
    assert part(state).leader == -1
    apply(state, c.ElectLeaders(None, unclean=True))
    assert (part(state).leader, part(state).in_sync, part(state).unproven) == (1, (1,), ())


def test_level_2_trusts_a_restarted_broker():
    state = cluster(level=2)
    restart(state, 1, 2, 3)
    assert (part(state).leader, part(state).unproven) == (1, ())


def test_ids_of_lost_topics_are_skipped_and_survive_a_snapshot():
    state = cluster()
    restart(state, 2, unknown_id_max=4)
    apply(state, topic_of("u"))
    loaded = ClusterState()
    loaded.load(state.encode())
    assert (loaded.cluster, loaded.topics) == (state.cluster, state.topics)
    assert [each for each in range(1, 8) if loaded.cluster.has_allocated(each)] == [1, 5]
