"""Replacing a broker: plans, refusals and cancellations."""

from __future__ import annotations

import pytest

from streambus_broker.controller import broker_replacement
from streambus_broker.controller import commands as c
from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode
from tests.support.cluster_state import (
    apply,
    cluster,
    fence,
    part,
    refused,
    register,
    topic_of,
)


def test_new_broker_replaces_old_one() -> None:
    state = cluster(3)
    apply(state, register(4))
    before = part(state).replicas
    for old in before:
        (move,) = broker_replacement.plan(state, c.ReplaceBroker(old, 4))
        assert move.target == tuple(4 if each == old else each for each in before)
    assert broker_replacement.plan(state, c.ReplaceBroker(4, 1)) == []  # it holds nothing


def test_replicas_already_on_the_new_broker_move_to_a_third() -> None:
    state = cluster(4)
    held = part(state).replicas
    (outside,) = {1, 2, 3, 4} - set(held)
    old, new = held[1], held[2]
    (move,) = broker_replacement.plan(state, c.ReplaceBroker(old, new))
    assert move.target == tuple(outside if each == old else each for each in held)


def test_replacement_is_refused_without_a_third_broker() -> None:
    state = cluster(3)
    old, new = part(state).replicas[:2]
    with pytest.raises(RefusedError, match="add one, or lower the replication factor"):
        broker_replacement.plan(state, c.ReplaceBroker(old, new))


def test_invalid_replacement_is_refused_and_changes_nothing() -> None:
    state = cluster(5)
    assert refused(state, c.ReplaceBroker(1, 9)) == ErrorCode.UNKNOWN_BROKER
    assert refused(state, c.ReplaceBroker(9, 1)) == ErrorCode.UNKNOWN_BROKER
    assert refused(state, c.ReplaceBroker(1, 1)) == ErrorCode.INVALID_REQUEST
    assert refused(state, c.CancelReplace(1)) == ErrorCode.NO_REASSIGNMENT
    apply(state, c.SetMaintenance(4, on=True))
    assert refused(state, c.ReplaceBroker(1, 4)) == ErrorCode.INVALID_REQUEST
    apply(state, c.SetMaintenance(4, on=False))
    fence(state, 4)
    assert refused(state, c.ReplaceBroker(1, 4)) == ErrorCode.INVALID_REQUEST
    apply(state, register(4))
    apply(state, c.ReplaceBroker(1, 4))
    assert refused(state, c.ReplaceBroker(1, 5)) == ErrorCode.INVALID_REQUEST
    assert refused(state, c.ReplaceBroker(4, 5)) == ErrorCode.INVALID_REQUEST  # it takes over
    assert (
        refused(state, c.ReplaceBroker(2, 1)) == ErrorCode.INVALID_REQUEST
    )  # it is on its way out


def test_cancellation_restores_the_assignment() -> None:
    state = cluster(3, topic=False)
    apply(state, topic_of(partitions=3))
    before = [each.replicas for each in state.topics["t"].partitions]
    apply(state, register(4))
    changes = apply(state, c.ReplaceBroker(2, 4))
    assert changes.result == 3
    assert state.brokers[2].replaced_by == 4
    assert not state.brokers[2].accepts_replicas
    assert all(each.adding == (4,) for each in state.topics["t"].partitions)
    assert all(each.removing == (2,) for each in state.topics["t"].partitions)
    apply(state, c.CancelReplace(2))
    assert [each.replicas for each in state.topics["t"].partitions] == before
    assert all(not each.adding and not each.removing for each in state.topics["t"].partitions)
    assert state.brokers[2].accepts_replicas


def test_cancellation_keeps_finished_moves() -> None:
    state = cluster(3, topic=False)
    apply(state, topic_of(partitions=2))
    apply(state, register(4))
    apply(state, c.ReplaceBroker(2, 4))
    first = state.topics["t"].partitions[0]
    members = tuple((each, state.brokers[each].epoch) for each in sorted(first.replicas))
    apply(
        state,
        c.AlterInSync("t", 0, first.leader, first.leader_epoch, first.partition_epoch, members),
    )
    assert [name for name, number, _ in broker_replacement.hosted_partitions(state, 2)] == ["t"]
    apply(state, c.CancelReplace(2))
    one, other = state.topics["t"].partitions
    assert 4 in one.replicas
    assert 2 not in one.replicas
    assert 4 not in other.replicas
    assert 2 in other.replicas
