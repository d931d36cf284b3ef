"""A moving partition that lacked a replica was only "reassigning".

So `cluster check` found no problem, and `cluster restart` stopped a second replica.
"""

from streambus_broker.controller import commands as c
from streambus_broker.controller.describe import partition_problems
from tests.support.cluster_state import apply, cluster, fence, part, register, topic_of


def test_a_moving_partition_is_under_replicated_without_one_of_its_former_replicas() -> None:
    state = cluster(3)
    apply(state, register(4))
    first, second, _ = part(state).replicas
    apply(state, c.Reassign((("t", 0, (first, second, 4)),)))
    assert [each.problem for each in partition_problems(state)] == ["reassigning"]
    fence(state, second)
    assert [each.problem for each in partition_problems(state)] == ["under_replicated"]
    apply(state, register(second))  # it is back, and has not caught up
    assert [(each.problem, each.adding) for each in partition_problems(state)] == [
        ("under_replicated", (4,))
    ]


def test_moves_come_last_in_the_truncated_problem_list() -> None:
    state = cluster(3)
    apply(state, register(4))
    apply(state, register(5))
    apply(state, c.Reassign((("t", 0, (1, 2, 4)),)))
    apply(state, topic_of("u", factor=5))
    fence(state, 5)
    assert [each.problem for each in partition_problems(state)] == [
        "under_replicated",
        "reassigning",
    ]
