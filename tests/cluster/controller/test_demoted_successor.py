"""A broker that was once demoted lost the vote that it took over: two voters were left of three."""

from streambus_broker.controller import commands as c
from streambus_broker.controller import votes
from streambus_raft import ChangeKind
from tests.cluster.controller.test_votes import state_of, status
from tests.support.cluster_state import apply


def test_a_replacement_leaves_as_many_voters() -> None:
    state = state_of(4, b4=False)
    apply(state, c.ReplaceBroker(3, 4))
    voters = {1, 2, 3}
    for _ in range(10):
        learners = set(state.brokers) - voters
        step = votes.next_step(state, status(tuple(sorted(voters)), tuple(sorted(learners))))
        if step.command is not None:
            apply(state, step.command)
        for kind, node in step.changes:
            voters = voters | {node} if kind == ChangeKind.VOTER else voters - {node}
    assert voters == set(state.brokers) == {1, 2, 4}
