"""Checkpoint a partition's producer state beside its log, so that recovery is fast.

The snapshot, or *mark* (`streambus_broker.log.keys`), holds the high watermark, the producer states
and the transactions as they were at some offset. It is written periodically. The state beyond that
offset is rebuilt from the batch headers. So an old or missing snapshot only slows recovery.

Compaction removes batches, and with them the sequence numbers in their headers. The compaction mark
preserves those numbers.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

import msgpack

from streambus_broker.log.compaction import read_mark
from streambus_broker.log.keys import (
    TOTALS_BYTES,
    batch_key,
    compaction_key,
    partition_prefix,
    state_key,
)
from streambus_broker.log.marker_index import MarkerIndex
from streambus_broker.log.producers import ProducerStates
from streambus_broker.log.transactions import CONTROL, TRANSACTIONAL, is_marker, retires_producer_id
from streambus_protocol import read_batch_header
from streambus_storage import StorageError, WriteBatch

if TYPE_CHECKING:
    from streambus_broker.log.mark_reader import LogStateReader
    from streambus_broker.log.partition import PartitionLog
    from streambus_protocol import BatchHeader
    from streambus_storage import LSMTree

_TRANSACTIONAL_OR_CONTROL = TRANSACTIONAL | CONTROL


def store_mark(tree: LSMTree, log: PartitionLog) -> None:
    """Write a log's producer snapshot and compaction state.

    Raises:
        StorageError: The previous snapshot remains valid.
    """
    batch = WriteBatch()
    marks = [*log.recent_marks]
    marks.append((log.next_offset, add_mark(batch, log)))
    tree.write(batch)
    log.marked_offset = log.next_offset
    # The log keeps the last snapshot at or below its high watermark, and the first one above it.
    committed = sum(offset <= log.high_watermark for offset, _ in marks)
    log.recent_marks = tuple(marks[max(0, committed - 1) : committed + 1])


def mark_before(log: PartitionLog, end: int) -> bytes:
    """The newest snapshot in memory from which the log can be replayed to ``end``; or no bytes."""
    usable = [each for offset, each in log.recent_marks if log.local_start_offset <= offset <= end]
    return usable[-1] if usable else b""


def add_mark(batch: WriteBatch, log: PartitionLog) -> bytes:
    """Add the entries of `store_mark` to a write, after which ``marked_offset`` must be set.

    Returns:
        The snapshot, which replaces all earlier ones.
    """
    log.recent_marks = ()
    producers, transactions = log.producers.encode(log.next_offset), log.transactions.encode()
    state: bytes = msgpack.packb([log.high_watermark, producers, transactions])
    batch.put(state_key(log.partition_id), state)
    if log.compaction.marks:
        batch.put(compaction_key(log.partition_id), log.compaction.encode())
    return state


def write_empty_snapshot(tree: LSMTree, log: PartitionLog, offset: int) -> None:
    """Write a snapshot with empty producer state at ``offset``.

    No transaction may have been open at that offset.

    Raises:
        StorageError: The previous snapshot remains valid.
    """
    producers, transactions = ProducerStates().encode(offset), log.transactions.state_at(offset)
    state = [min(offset, log.high_watermark), producers, transactions.encode()]
    tree.put(state_key(log.partition_id), msgpack.packb(state))
    log.marked_offset, log.recent_marks = offset, ()


def snapshot_at_start(offset: int, producers: bytes) -> bytes:
    """Encode a snapshot at a log's local start, where no transaction is undecided."""
    return bytes(msgpack.packb([offset, producers]))


def load_producer_snapshot(marks: LogStateReader, log: PartitionLog) -> tuple[int, int] | None:
    """Load a log's producer snapshot.

    Returns:
        The high watermark when the snapshot was written, and the offset up to which the states are
        valid. None if there is no snapshot; the states are then empty.

    Raises:
        ValueError: The snapshot cannot be decoded; the states are empty.
        StorageError: The tree cannot be read.
    """
    _clear_state(log)
    stored = marks.get(state_key(log.partition_id))
    if stored is None:
        return None
    try:
        watermark, producers, *transactions = msgpack.unpackb(stored)
        snapshot_offset = log.producers.load(producers)
        for known in transactions:  # snapshots of earlier releases have no transactions
            log.transactions.load(known)
    except (TypeError, ValueError, msgpack.UnpackException) as exc:
        _clear_state(log)
        raise ValueError(f"not a log checkpoint: {exc}") from exc
    if (
        snapshot_offset > log.next_offset
    ):  # the log lost its tail, so the snapshot is ahead of the log
        _clear_state(log)
        snapshot_offset = log.local_start_offset
    else:
        log.recent_marks = ((snapshot_offset, bytes(stored)),)
    log.markers = MarkerIndex(max(snapshot_offset, log.local_start_offset))
    return watermark, snapshot_offset


def _clear_state(log: PartitionLog) -> None:
    log.recent_marks = ()
    log.producers.clear()
    log.transactions.clear()
    log.markers = MarkerIndex(log.local_start_offset)


def replay_producer_state(tree: LSMTree, log: PartitionLog, offset: int) -> None:
    """Rebuild the producer, transaction and compaction state from the batches from ``offset`` on.

    Raises:
        StorageError: The tree cannot be read.
    """
    start = batch_key(log.partition_id, offset)
    try:
        with closing(tree.scan(start, partition_prefix(log.partition_id + 1))) as found:
            for _, value in found:
                header = read_batch_header(value, TOTALS_BYTES)
                update_producer_state(log, header, header.base_offset, value)
    except StorageError:
        log.producers.clear()  # retention would store the partial state as a snapshot
        raise
    mark = log.compaction.last_mark
    if mark.is_beside_log and offset < mark.clean_to:
        log.producers.load_before(mark.producers)


def update_producer_state(
    log: PartitionLog, header: BatchHeader, base_offset: int, value: bytes | memoryview
) -> None:
    """Update the producer, transaction and compaction state from a stored batch."""
    producer_id = header.producer_id
    if not header.flags & _TRANSACTIONAL_OR_CONTROL:
        if producer_id >= 0:
            log.producers.record_append(header, base_offset)
    elif not header.flags & CONTROL:
        log.producers.record_append(header, base_offset)
        log.transactions.record_batch(producer_id, base_offset)
    elif is_marker(header):
        log.markers.add(base_offset)
        log.transactions.record_marker(header, base_offset)
        if retires_producer_id(header):
            log.producers.discard(producer_id)
    else:
        log.markers.add(base_offset)
        apply_compaction_mark(log, value)


def apply_compaction_mark(log: PartitionLog, value: bytes | memoryview) -> None:
    """Load the compaction instruction and the producer state from a stored control batch."""
    found = read_mark(memoryview(value)[TOTALS_BYTES:])
    if found is not None:
        mark, producers = found
        log.compaction = log.compaction.with_mark(mark, log.high_watermark)
        log.producers.load(producers)
        log.recent_marks = ()  # compaction may remove batches that a replay from them would need
