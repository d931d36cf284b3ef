"""The metadata transitions that the simulator treats as violations."""

from __future__ import annotations

from typing import Any

import pytest

from streambus_broker.controller.brokers import BrokerRecord
from streambus_broker.controller.records import PartitionRecord
from tests.cluster.invariants_metadata import evaluate

BROKERS = {each: BrokerRecord(each, each, b"i", b"disk", "h", 1, None) for each in range(1, 5)}
RECORD = PartitionRecord(1, (1, 2, 3), 1, 4, (1, 2, 3), 7)


def changed(**changes: Any) -> PartitionRecord:
    return RECORD._replace(partition_epoch=8, **changes)


@pytest.mark.parametrize(
    "after",
    [
        RECORD,
        changed(in_sync=(1, 2)),
        changed(leader=2, leader_epoch=5),
        changed(leader=-1, leader_epoch=5),
        changed(replicas=(4, 1, 2, 3), adding=(4,), removing=(3,)),
    ],
)
def test_valid_transitions_are_accepted(after: PartitionRecord) -> None:
    assert evaluate(RECORD, after, BROKERS, BROKERS) is None
    assert evaluate(None, after, BROKERS, BROKERS) is None


@pytest.mark.parametrize(
    ("after", "problem"),
    [
        (changed(in_sync=(1, 4)), "no replica"),
        (changed(leader=2), "the leader epoch was 4"),
        (changed(leader_epoch=3), "the leader epoch was 4"),
        (RECORD._replace(in_sync=(1, 2)), "the partition epoch was 7"),
        (changed(in_sync=(1,)), "in sync were"),
        (changed(leader=2, leader_epoch=5, in_sync=(1, 3)), "not in sync"),
        (
            changed(replicas=(4, 1, 2, 3), adding=(4,), removing=(3,), in_sync=(4, 1, 2)),
            "to be added",
        ),
    ],
)
def test_invalid_transitions_are_detected(after: PartitionRecord, problem: str) -> None:
    assert problem in str(evaluate(RECORD, after, BROKERS, BROKERS))


def test_a_move_ends_when_the_added_have_caught_up() -> None:
    under_way = changed(replicas=(4, 1, 2, 3), adding=(4,), removing=(3,))
    done = under_way._replace(partition_epoch=9, replicas=(4, 1, 2), adding=(), removing=())
    assert evaluate(under_way, done._replace(in_sync=(4, 1, 2)), BROKERS, BROKERS) is None
    assert "to be added" in str(
        evaluate(under_way, done._replace(in_sync=(1, 2)), BROKERS, BROKERS)
    )


def test_leader_is_registered_and_reregistration_starts_a_new_epoch() -> None:
    fenced = BROKERS | {1: BROKERS[1]._replace(fenced=True)}
    assert "not registered" in str(evaluate(RECORD, RECORD, BROKERS, fenced))
    anew = BROKERS | {1: BROKERS[1]._replace(epoch=9)}
    assert "the leader epoch" in str(evaluate(RECORD, RECORD, BROKERS, anew))
    assert evaluate(RECORD, changed(leader_epoch=5), BROKERS, anew) is None


def test_replaced_disk_is_in_no_in_sync_set() -> None:
    lost = BROKERS | {3: BROKERS[3]._replace(epoch=9, storage_id=b"other")}
    assert "other disks" in str(evaluate(RECORD, RECORD, BROKERS, lost))
    assert evaluate(RECORD, changed(in_sync=(1, 2)), BROKERS, lost) is None


def test_a_restarted_broker_does_not_take_the_set_below_its_minimum() -> None:
    restarted = BROKERS | {2: BROKERS[2]._replace(epoch=9, incarnation=b"other")}
    two = RECORD._replace(in_sync=(1, 2))
    assert "in sync were" in str(evaluate(two, changed(in_sync=(1,)), BROKERS, restarted))
    assert evaluate(two, changed(in_sync=(1,)), BROKERS, restarted, older={2}) is None


def test_an_unproven_member_does_not_count_for_the_minimum() -> None:
    after = changed(in_sync=(1, 2), unproven=(2,))
    assert "in sync were" in str(evaluate(RECORD, after, BROKERS, BROKERS))
