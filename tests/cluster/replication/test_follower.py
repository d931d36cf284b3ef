"""A follower's session with one leader: its requests, and its handling of responses."""

from __future__ import annotations

import pytest

from streambus_broker import invariants
from streambus_broker.config.topics import TopicSettings
from streambus_broker.controller.records import PartitionRecord
from streambus_broker.log.partition import PartitionLog
from streambus_broker.partitions.epochs import EpochEnd
from streambus_broker.partitions.follower import (
    RETRY_S,
    FollowerFetchSession,
    Truncate,
    TruncateFully,
)
from streambus_broker.partitions.replica import Replica
from streambus_broker.partitions.replica_log import ReplicaLog
from streambus_protocol import ErrorCode, ReplicaData


def data_of(partition_id: int, epoch: int = 3, **fields: int | bytes) -> ReplicaData:
    filled = {
        "error": 0, "high_watermark": 0, "log_start_offset": 0, "diverging_epoch": -1,
        "diverging_end": -1, "batches": b"", **fields,
    }  # fmt: skip
    return ReplicaData(partition_id=partition_id, leader_epoch=epoch, **filled)  # type: ignore[arg-type]  # by name


def replica_of(partition_id, leader_epoch, log_end, last_epoch, durable):
    log = PartitionLog("t", 0, partition_id, TopicSettings(), next_offset=log_end)
    stored = ReplicaLog(log, None)
    stored.epochs.assign(last_epoch, 0)
    stored.durable = durable
    return Replica("t", 0, stored, PartitionRecord(partition_id, (1, 2), 1, leader_epoch, (1, 2)))


def actions_of(session, responses, now_s):
    session.handle_response(responses, now_s)
    return [session.actions.pop(key) for key in list(session.actions)]


def session_of(*partitions: int) -> FollowerFetchSession:
    session = FollowerFetchSession()
    for partition_id in partitions:
        session.follow(replica_of(partition_id, 3, 10, 2, 10))
    session.build_request(0.0)
    return session


def test_first_request_is_full_and_later_ones_are_incremental() -> None:
    session = FollowerFetchSession()
    session.follow(replica_of(1, 3, 10, 2, 8))
    session.follow(replica_of(2, 3, 0, -1, 0))
    named, forgotten = session.build_request(0.0)
    assert [tuple(each) for each in named] == [(1, 3, 10, 2, 8, 0, 0), (2, 3, 0, -1, 0, 0, 0)]
    assert forgotten == ()
    assert session.build_request(0.0) == ((), ())
    session.handle_response((data_of(2, batches=b"..."),), 0.0)
    session.remove_partition(1)
    named, forgotten = session.build_request(0.0)
    assert [each.partition_id for each in named] == [2]
    assert forgotten == (1,)


def test_a_new_connection_names_everything_again() -> None:
    session = session_of(1, 2)
    session.restart()
    assert len(session.build_request(0.0)[0]) == 2


def test_data_is_appended() -> None:
    answer = data_of(1, high_watermark=7, log_start_offset=2, batches=b"...")
    assert actions_of(session_of(1), (answer,), 0.0) == [answer]


def test_response_from_another_epoch_is_dropped() -> None:
    session = session_of(1)
    session.follow(replica_of(1, 4, 10, 2, 10))
    session.build_request(0.0)
    for _ in ("the request of the old epoch", "that of the new one"):
        assert actions_of(session, (data_of(1, epoch=3, batches=b"..."),), 0.0) == []


def test_response_to_a_request_before_the_log_moved_is_dropped() -> None:
    """A removed and re-added replica received the response to a fetch from before its removal.

    Simulated seed 8100655.
    """
    for late in (
        data_of(1, batches=b"..."),
        data_of(1, error=int(ErrorCode.OFFSET_OUT_OF_RANGE), log_start_offset=7),
        data_of(1, diverging_epoch=2, diverging_end=4),
    ):
        session = session_of(1, 2)
        session.remove_partition(1)
        session.follow(replica_of(1, 3, 0, -1, 0))
        assert [each.partition_id for each in session.build_request(0.0)[0]] == [1]
        other = data_of(2, batches=b"2")
        assert actions_of(session, (late, other), 0.0) == [data_of(2, batches=b"2")]
        assert not session.has_leader_contact(1, 0.0, 1.0)
        assert actions_of(session, (data_of(1, batches=b"new"),), 0.0) == [
            data_of(1, batches=b"new")
        ]


def test_requests_are_counted_by_connection() -> None:
    session = session_of(1)
    session.build_request(0.0)
    session.restart()
    session.build_request(0.0)
    assert actions_of(session, (data_of(1, batches=b"..."),), 0.0) == [data_of(1, batches=b"...")]


def test_response_is_dropped_if_the_log_moves_meanwhile() -> None:
    session = session_of(1)
    actions_of(session, (data_of(1, batches=b"..."),), 0.0)
    assert actions_of(session, (data_of(1, batches=b"..."),), 0.0) == []


@invariants.suspended()  # it calls `mark_durable` without a sync
def test_divergence_truncates_and_takes_durability_back() -> None:
    session = session_of(1)
    answer = data_of(1, diverging_epoch=1, diverging_end=6)
    assert actions_of(session, (answer,), 0.0) == [Truncate(1, EpochEnd(1, 6))]
    known = session.partitions[1]
    stored = known.replica.stored
    stored.durable, stored.log.next_offset = 6, 9
    assert session.build_request(0.0)[0][0].durable == 6, "what replaced it is not synced"
    assert not session.build_progress([known])
    stored.mark_durable(stored.write_position())
    assert session.build_progress([known]) == [(1, 3, 9, -1)]


def test_a_sync_of_an_earlier_epoch_does_not_count() -> None:
    session = session_of(1)
    former = session.partitions[1]
    session.follow(replica_of(1, 4, 20, 2, 10))
    former.replica.stored.durable = 20
    assert not session.build_progress([former])
    assert session.build_request(0.0)[0][0].durable == 10


def test_repaired_log_is_reported_as_empty() -> None:
    session = session_of(1)
    session.restart()
    assert session.build_request(0.0, {1})[0] == ((1, 3, 0, -1, 0, 0, 0),)
    assert not session.build_progress(session.partitions.values(), {1})


@pytest.mark.parametrize("fields", [{"batches": b"..."}, {"diverging_end": 6}])
def test_new_leader_epoch_drops_the_action(fields) -> None:
    session = session_of(1, 2)
    session.handle_response((data_of(1, **fields), data_of(2, **fields)), 0.0)
    session.follow(replica_of(1, 4, 10, 2, 10))
    assert list(session.actions) == [2]


def test_second_entry_of_a_partition_does_not_replace_its_batches() -> None:
    records, watermark = data_of(1, batches=b"..."), data_of(1, high_watermark=7)
    assert actions_of(session_of(1), (records, watermark), 0.0) == [records]
    assert actions_of(session_of(1), (watermark, records), 0.0) == [records]


def test_out_of_range_starts_over() -> None:
    answer = data_of(1, error=ErrorCode.OFFSET_OUT_OF_RANGE, high_watermark=-1, log_start_offset=50)
    assert actions_of(session_of(1), (answer,), 0.0) == [TruncateFully(1, 50)]


def test_error_is_retried_after_a_pause() -> None:
    session = session_of(1)
    assert actions_of(session, (data_of(1, error=ErrorCode.NOT_LEADER),), 5.0) == []
    assert session.build_request(5.0) == ((), ())
    assert session.retry_at_s == 5.0 + RETRY_S
    assert [each.partition_id for each in session.build_request(5.0 + RETRY_S)[0]] == [1]


def test_failed_action_is_retried_after_a_pause() -> None:
    session = session_of(1)
    answer = data_of(1, error=ErrorCode.OFFSET_OUT_OF_RANGE, high_watermark=-1, log_start_offset=20)
    assert actions_of(session, (answer,), 5.0) == [TruncateFully(1, 20)]
    session.back_off(1, 5.0)
    assert session.build_request(5.0) == ((), ())
    assert actions_of(session, (answer,), 5.1) == []
    assert session.retry_at_s == 5.0 + RETRY_S
    assert len(session.build_request(5.0 + RETRY_S)[0]) == 1
