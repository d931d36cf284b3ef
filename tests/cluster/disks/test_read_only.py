"""Brokers with read-only storage: which broker leads instead, and when writes are retried."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from streambus_broker.controller import commands as c
from streambus_broker.liveness.storage_watch import WriteProbe
from streambus_protocol import ErrorCode
from tests.support.cluster_state import (
    apply,
    cluster,
    fence,
    in_sync,
    part,
    refused,
    register,
    topic_of,
)

if TYPE_CHECKING:
    from streambus_broker.controller.state import ClusterState


def set_read_only(state: ClusterState, broker: int, *, on: bool = True) -> None:
    apply(state, c.SetReadOnly(broker, state.brokers[broker].epoch, on))


def test_read_only_leader_steps_down_and_leaves_the_in_sync_set() -> None:
    state = cluster()
    first, second, third = part(state).replicas
    before = part(state).leader_epoch
    set_read_only(state, first)
    assert (part(state).leader, part(state).leader_epoch) == (second, before + 1)
    assert part(state).in_sync == (second, third)
    assert not state.brokers[first].can_lead
    assert apply(state, c.ElectLeaders(None, unclean=False)).result == 0, "it is not preferred now"
    assert refused(state, in_sync(state, first, second, third)) is ErrorCode.STALE_BROKER_EPOCH
    set_read_only(state, first, on=False)
    assert part(state).leader == second, "it has to catch up first"
    apply(state, in_sync(state, first, second, third))
    assert apply(state, c.ElectLeaders(None, unclean=False)).result == 1
    assert part(state).leader == first


def test_leader_without_a_successor_stays_until_a_replica_catches_up() -> None:
    state = cluster()
    first, second, third = part(state).replicas
    fence(state, second, third)
    in_sync_then = part(state).in_sync
    set_read_only(state, first)
    assert part(state).leader == first, "it is read from"
    assert part(state).in_sync == in_sync_then
    apply(state, register(third))
    if third not in part(state).in_sync:
        apply(state, in_sync(state, first, *in_sync_then, third))
    assert part(state).leader == third


def test_partition_stays_readable_when_no_broker_can_write() -> None:
    state = cluster()
    first, second, third = part(state).replicas
    for broker in (first, second, third):
        set_read_only(state, broker)
    assert part(state).leader == third
    assert len(part(state).in_sync) == 2, "the minimum stays"
    fence(state, third)
    assert part(state).leader == second, "the other one that is in sync"
    apply(state, register(third))
    assert state.brokers[third].read_only, "a restart makes no room"
    assert part(state).leader == second, "nobody is better"
    set_read_only(state, first, on=False)
    assert part(state).leader == second, "that one is not in sync"
    apply(state, in_sync(state, first, second, third))
    assert part(state).leader == first
    assert set(part(state).in_sync) in ({first, second}, {first, third}), "the minimum stays"


def test_an_empty_disk_is_not_read_only() -> None:
    state = cluster()
    set_read_only(state, 1)
    fence(state, 1)
    apply(state, register(1, b"new disk"))
    assert not state.brokers[1].read_only


def test_stale_session_cannot_set_read_only() -> None:
    state = cluster()
    epoch = state.brokers[1].epoch
    apply(state, register(1))
    assert refused(state, c.SetReadOnly(1, epoch, True)) is ErrorCode.STALE_BROKER_EPOCH


def test_new_partitions_are_led_by_writable_brokers() -> None:
    state = cluster(4)
    set_read_only(state, 1)
    apply(state, topic_of("more", 8))
    for record in state.topics["more"].partitions:
        assert record.leader != 1
        assert 1 not in record.in_sync


def test_maintenance_of_the_last_in_sync_replica_keeps_it_leading_when_others_die() -> None:
    state = cluster()
    first, second, third = part(state).replicas
    fence(state, second, third)
    apply(state, c.SetMaintenance(first, True))
    assert part(state).leader == first
    held = part(state).in_sync
    apply(state, register(second))
    if second not in held:
        apply(state, in_sync(state, first, second))
    assert part(state).leader == second
    fence(state, second)
    if first in part(state).in_sync:
        assert part(state).leader == first, "else it could not even be read"


def test_the_state_survives_its_snapshot() -> None:
    state = cluster()
    set_read_only(state, 2)
    again = type(state)()
    again.load(state.encode())
    assert again.brokers == state.brokers


# --- trials --------------------------------------------------------------------------------------


def test_storage_is_retried_immediately_and_then_every_second() -> None:
    trials = WriteProbe()
    trials.on_write_failed(5.0)
    assert trials.try_start(5.0)
    assert not trials.try_start(9.0), "the first has no end yet"
    trials.finish(9.0, passed=False)
    assert not trials.try_start(9.9)
    assert trials.try_start(10.0)
    trials.finish(10.0, passed=True)
    assert trials.is_healthy
    assert not trials.try_start(math.inf)


def test_repeated_failures_back_off() -> None:
    trials, now_s, waits = WriteProbe(), 0.0, []
    for _ in range(8):
        trials.on_write_failed(now_s)
        broke_s = now_s
        while not trials.try_start(now_s):
            now_s += 0.5
        waits.append(now_s - broke_s)
        trials.finish(now_s, passed=True)
        now_s += 1.0
    assert waits == [0.0, 2.0, 4.0, 8.0, 16.0, 32.0, 32.0, 32.0]
    now_s += 100.0
    trials.on_write_failed(now_s)
    trials.on_write_failed(now_s + 0.5)
    assert not trials.try_start(now_s + 0.9)
    assert trials.try_start(now_s + 1.0)
