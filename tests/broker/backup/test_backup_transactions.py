"""No transaction stays open in a restored partition."""

from __future__ import annotations

from streambus_broker.backup.format import PartitionOffsets
from streambus_broker.backup.plan import PartitionPlan
from streambus_broker.backup.transactions import OpenTransactions
from streambus_broker.coordinators.entries import (
    Entry,
    Key,
    Kind,
    Participant,
    State,
    TransactionValue,
)
from streambus_broker.coordinators.shard import Shard
from streambus_broker.log.transactions import encode_marker, is_committed
from streambus_protocol import (
    BatchFlags,
    ProducerStamp,
    encode_batch,
    iterate_batches,
    stamp_batch,
)

HERE, ELSEWHERE = 5, 6


def records(transaction_id: int, offset: int) -> bytes:
    stamped = ProducerStamp(transaction_id, 0, 0)
    flags = BatchFlags.TRANSACTIONAL
    batch = encode_batch([b"1"], base_timestamp_ms=1, flags=flags, producer=stamped)
    return stamp_batch(batch, offset, 3)


def test_orphaned_transaction_ends_with_its_original_outcome() -> None:
    shard = Shard()

    def note(transaction_id: int, state: State, *untold: int, reused: bool = False) -> None:
        participants = tuple(Participant(each, "t", each) for each in untold)
        value = TransactionValue(state, 0, 1, 1, "", participants, reused)
        shard.apply(0, Entry(Key(Kind.TRANSACTION, "", transaction_id), value), 10)

    note(10, State.OPEN, HERE)  # will be ended by its coordinator
    note(11, State.COMMITTED, HERE)  # so will this
    note(12, State.COMMITTED, ELSEWHERE)  # has told this partition
    note(13, State.ABORTED)
    note(14, State.OPEN, ELSEWHERE)  # has not heard of this partition
    note(17, State.COMMITTED, reused=True)  # the records are of its producer's next transaction
    ids = [10, 11, 12, 13, 14, 15, 16, 17]
    log = b"".join(records(each, offset) for offset, each in enumerate(ids))
    log += stamp_batch(encode_marker(16, 0, 1, commit=True, reused=False), 8, 3)
    behind_the_end = stamp_batch(encode_marker(15, 0, 1, commit=True, reused=False), 9, 3)

    found = OpenTransactions({HERE: PartitionPlan("t", 0, PartitionOffsets(3, 0, 9))}, 1)
    found.replay(HERE, log + behind_the_end)
    [(partition_id, batches, count)] = found.markers([shard])
    headers = [header for header, _ in iterate_batches(batches)]
    assert (partition_id, count) == (HERE, 5)
    assert [header.base_offset for header in headers] == [9, 10, 11, 12, 13]
    outcomes = {header.producer_id: is_committed(header) for header in headers}
    assert outcomes == {12: True, 13: False, 14: False, 15: False, 17: False}
