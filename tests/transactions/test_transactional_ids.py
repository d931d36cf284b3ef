"""Producers with a transactional ID, as in Kafka: fencing and pending offsets."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.coordinators.entries import (
    Entry,
    Key,
    Kind,
    OffsetUpdate,
    Participant,
    ProducerValue,
    State,
    encode_entry,
)
from streambus_broker.coordinators.shard import Shard
from streambus_broker.coordinators.txn import state, transactional_ids
from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from collections.abc import Iterable

OLD, NEW = 5 << 32, 6 << 32
WHERE = [Participant(1, "t", 0)]


class Log:
    """A coordinator's state, and the log that makes it."""

    def __init__(self) -> None:
        self.shard = Shard()
        self.records: list[tuple[bytes, bytes | None]] = []

    @property
    def known(self) -> state.Transactions:
        return self.shard.transactions

    def write(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            record = encode_entry(entry)
            self.shard.replay(len(self.records), *record)
            self.records.append(record)

    def add_to_transaction(self, number: int, epoch: int = 0) -> None:
        self.write(state.add_to_transaction(self.known, number, epoch, WHERE, "", 0, reused=True))

    def end(self, number: int, *, commit: bool) -> None:
        self.write(state.end(self.known, number, 0, commit=commit, wrote=True))
        self.write(state.markers_written(self.known, number, {1}))


@pytest.fixture
def log() -> Log:
    log = Log()
    log.write(transactional_ids.initialize(log.known, "copier", None, OLD, 1000, 0))
    return log


def test_id_is_reused_for_consecutive_transactions(log: Log) -> None:
    for commit in (True, False, True):
        log.add_to_transaction(OLD)
        assert log.known.by_id[OLD].state is State.OPEN
        log.write(state.end(log.known, OLD, 0, commit=commit, wrote=True))
        with pytest.raises(
            RefusedError, match="markers are still being written"
        ):  # a marker is not there yet
            log.add_to_transaction(OLD)
        log.write(state.markers_written(log.known, OLD, {1}))


def test_successor_ends_the_open_transaction_and_fences(log: Log) -> None:
    log.add_to_transaction(OLD)
    log.write(transactional_ids.initialize(log.known, "copier", None, NEW, 1000, 0))
    assert log.known.by_id[OLD].state is State.ABORTED
    with pytest.raises(RefusedError) as refused:
        log.add_to_transaction(OLD)
    assert refused.value.code is ErrorCode.INVALID_PRODUCER_EPOCH
    log.write(state.markers_written(log.known, OLD, {1}))
    log.add_to_transaction(OLD, epoch=1)


@pytest.mark.parametrize("timed_out", [False, True])
def test_transactional_id_gets_a_new_producer_id_after_its_last_epoch(
    log: Log, timed_out: bool
) -> None:
    last = transactional_ids.FENCING_EPOCH - 1
    log.write([Entry(Key(Kind.PRODUCER, "copier", ""), ProducerValue(OLD, last, 1000, 0))])
    log.add_to_transaction(OLD, last)
    if timed_out:
        log.write(state.abort(log.known, OLD, 0))
    for spare in (NEW, 7 << 32):  # the first response is lost
        log.write(
            transactional_ids.end(
                log.known, "copier", (OLD, last), spare, 0, commit=False, bump=True
            )
        )
        assert log.known.producers["copier"][:2] == (NEW, 0)
    assert log.known.by_id[OLD].state is State.ABORTED


def test_producer_learns_that_its_transaction_was_aborted(log: Log) -> None:
    log.add_to_transaction(OLD)
    log.write(state.abort(log.known, OLD, 0))
    log.write(state.markers_written(log.known, OLD, {1}))
    with pytest.raises(RefusedError):
        state.check_producer(log.known, OLD, 0, "copier")


def test_offsets_are_held_until_the_end_and_survive_the_coordinator(log: Log) -> None:
    first, second = (OffsetUpdate(1, "t", 0, offset, -1, "") for offset in (5, 9))
    log.write(state.store_pending_offsets(log.known, "g", OLD, 1, [first]))
    log.write(state.store_pending_offsets(log.known, "g", OLD, 1, [second]))
    successor = Log()
    for place, record in enumerate(log.records):
        successor.shard.replay(place, *record)
    assert not state.pending_offsets_for(successor.known, OLD, 0), "a late marker releases nothing"
    assert state.pending_offsets_for(successor.known, OLD, 1) == {"g": [second]}
    log.write([state.pending_tombstone("g", OLD)])
    assert state.pending_offsets_for(log.known, OLD, 1) == {}


def test_transactional_id_is_kept_while_in_use(log: Log) -> None:
    log.add_to_transaction(OLD)
    log.end(OLD, commit=True)
    log.write(state.expire(log.known, state.KEEP_NAME_MS))
    assert OLD not in log.known.by_id
    assert list(log.known.producers) == ["copier"]
    log.write(state.expire(log.known, 2 * state.KEEP_NAME_MS))
    assert not log.known.producers
    assert not log.known.names


def test_abort_without_an_epoch_bump_is_kept_as_long_as_its_transactional_id(log: Log) -> None:
    log.add_to_transaction(OLD)
    log.write(
        transactional_ids.end(log.known, "copier", (OLD, 0), NEW, 0, commit=False, bump=False)
    )
    log.write(state.markers_written(log.known, OLD, {1}))
    log.write(state.expire(log.known, state.KEEP_NAME_MS - 1))
    with pytest.raises(RefusedError, match="no open transaction to commit"):
        transactional_ids.check_outcome(log.known, "copier", (OLD, 0), commit=True, bump=False)
    log.write(state.expire(log.known, state.KEEP_NAME_MS))
    assert (log.known.by_id, log.known.producers) == ({}, {})
