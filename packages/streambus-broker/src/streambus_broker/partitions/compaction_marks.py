"""Creates and replicates compaction marks, outside the partition's offsets.

Rules:
    1. A follower's fetch position includes the extent of its newest mark. The leader sends each
       mark that goes further, as soon as the follower has the offset to which it is attached.
    2. A leader does not wait for its followers to store a mark, so its successor may lack the mark.
       The successor learns the extent from the position of any replica that has it, and creates a
       mark that covers it. That is safe, because the replica's log is a prefix of the leader's.
    3. With a mark, a follower learns how far the leader has removed tombstones. It may never have
       received those, and as a leader must tell followers, links and backups that they are missing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.config.features import Feature
from streambus_broker.log.compaction import (
    CompactionExtent,
    CompactionMark,
    encode_mark,
    extend_history,
)
from streambus_broker.partitions.append import append_internal, require_leader
from streambus_protocol import ReplicaCompaction, iterate_batches
from streambus_protocol.errors import CorruptBatchError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.log.compaction import CompactionState
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica
    from streambus_broker.partitions.replica_log import ReplicaLog
    from streambus_protocol import ReplicaPosition

_INTEGER_BYTES_MAX = 9


def publish_mark(node: Node, replica: Replica, mark: CompactionMark) -> None:
    """Attach a new mark to the end of the leader's log, and start to replicate it.

    Raises:
        RefusedError: This broker does not lead the partition now.
        StorageError: The mark was not stored.
    """
    _, stored = require_leader(node, replica)
    log = stored.log
    if node.state.cluster.level < Feature.MARKS_BESIDE_LOG.level:
        producers = log.producers.encode(log.next_offset)
        append_internal(node, replica, encode_mark(mark, producers, max(0, log.max_timestamp_ms)))
        return
    producers = log.producers.encode_before(mark.clean_to)
    stored.add_compaction_mark(mark._replace(offset=log.next_offset - 1, producers=producers))
    node.fetch_sessions.on_append(log.partition_id)


def compact_to(node: Node, replica: Replica, extent: CompactionExtent) -> None:
    """Compact a partition as far as another copy of its log; raises as `publish_mark`.

    Does nothing while a mark would take an offset.
    """
    log = replica.stored.log
    if (
        log.compaction.extent.covers(extent)
        or node.state.cluster.level < Feature.MARKS_BESIDE_LOG.level
    ):
        return
    last = log.compaction.last_mark
    clean_to, forget_to = extent.union(last.extent)
    history = last.history
    if clean_to > last.clean_to:
        history = extend_history(history, node.time.arrival_ms(), clean_to, log.settings)
    publish_mark(node, replica, CompactionMark(-1, clean_to, forget_to, history))


def missing_marks(
    state: CompactionState, position: ReplicaPosition, batches: bytes = b""
) -> tuple[ReplicaCompaction, ...]:
    """Return the marks that a follower lacks, and can store once it has appended ``batches``."""
    if not state.marks or position.clean_to < 0:
        return ()
    known = CompactionExtent(position.clean_to, position.forget_to)
    missing = [each for each in state.marks if each.is_beside_log and not known.covers(each.extent)]
    end = position.offset
    if missing and end <= missing[-1].offset:
        end = max((header.next_offset for header, _ in iterate_batches(batches)), default=end)
    return tuple(
        ReplicaCompaction(
            each.offset,
            each.clean_to,
            each.forget_to,
            tuple(time_ms for time_ms, _ in each.history),
            tuple(offset for _, offset in each.history),
            each.producers,
            min(state.forgetting_to, each.forget_to),
        )
        for each in missing
        if each.offset < end
    )


def marks_size_bytes(marks: Iterable[ReplicaCompaction]) -> int:
    """Return an upper bound on the size of marks in a response."""
    return sum(
        len(each.producers) + _INTEGER_BYTES_MAX * (len(each) + 2 * len(each.history_ms))
        for each in marks
    )


def store_marks(stored: ReplicaLog, marks: Iterable[ReplicaCompaction]) -> None:
    """Store the marks that the leader has sent.

    Raises:
        CorruptBatchError: A mark is invalid; earlier marks were stored.
        StorageError: A write failed; earlier marks were stored.
    """
    for offset, clean_to, forget_to, history_ms, history_offsets, producers, removed_to in marks:
        try:
            history = tuple(zip(history_ms, history_offsets, strict=True))
            mark = CompactionMark(offset, clean_to, forget_to, history, producers)
            stored.add_compaction_mark(mark, removed_to)
        except ValueError as exc:
            raise CorruptBatchError(f"the compaction mark at {offset} is invalid: {exc}") from exc
