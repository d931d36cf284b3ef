"""Detects gaps and divergence between a source log and its copy, and converts batches. Pure.

A copy's position is its log end offset and the source's leader epoch of its last batch. The source
validates that position like a follower's (KIP-101: truncate by epoch). Unlike a follower, a copy
never truncates by itself: it may hold the only remaining replica of the diverging records.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.log.compaction import encode_mark, read_mark
from streambus_broker.log.producers import ProducerStates
from streambus_broker.log.transactions import CONTROL, TRANSACTIONAL, is_marker
from streambus_protocol import ErrorCode, check_batch, detach_batch, read_batch_header, stamp_batch

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.log.compaction import CompactionMark
    from streambus_broker.partitions.epochs import LeaderEpochs
    from streambus_protocol import BatchHeader, LinkData, LogEnd


def common_offset(epochs: LeaderEpochs, log_end: int, copy: LogEnd) -> int:
    """Return an offset below which a log and its copy are identical; at most the copy's end."""
    diverging = epochs.divergence(copy.offset, copy.source_epoch, log_end)
    if diverging is None:
        return min(copy.offset, log_end)
    return diverging.end_offset if diverging.epoch == copy.source_epoch else 0


def find_discontinuity(offset: int, cleaned_to: int | None, data: LinkData) -> str | None:
    """Describe a gap or divergence between the source log and its copy; None if none is found.

    Args:
        offset: The copy's log end offset. A new copy has offset 0, and starts at the source's log
            start offset.
        cleaned_to: The partition's entry in `MirrorRecord.cleaned`, if any.
        data: The source's response.
    """
    if data.error == ErrorCode.IMPORT_CONFLICT:
        return f"the source has lost records before offset {offset}, which the copy still has"
    if data.error or (not offset and cleaned_to != 0):
        return None
    if offset < data.log_start_offset:
        last = data.log_start_offset - 1
        return f"the source deleted offsets {offset} to {last} before they were copied"
    if data.forgetting_to > max(offset, cleaned_to or 0):
        return f"the source removed tombstones after offset {offset} before they were copied"
    return None


def detach_batches(
    data: LinkData, *, atomic: bool, compaction_limit: int | None
) -> Iterator[tuple[BatchHeader, bytes]]:
    """Yield the source's batches without producer state and transaction markers, for storage.

    Compaction marks that the source stores as control batches are kept, so the copy removes the
    same records as its source.

    Args:
        data: The source's response.
        atomic: Whether to tag the batches of transactions, so that a promotion can find them.
        compaction_limit: The highest offset to which the copy may be compacted; None for no limit.
            This prevents a record that a promotion may still drop from replacing an older record
            with the same key.

    Raises:
        BatchError: A batch is corrupt; the batches before it were yielded.
    """
    view, position = memoryview(data.batches), 0
    while position < len(view):
        header = check_batch(view, position)
        batch: bytes | memoryview = view[position : position + header.length]
        position += header.length
        if header.flags & CONTROL:
            found = None if is_marker(header) else read_mark(batch)
            if found is None:
                continue
            no_producers = ProducerStates().encode(header.base_offset)
            mark = encode_mark(
                _clamp_mark(found[0], compaction_limit), no_producers, header.max_timestamp_ms
            )
            batch = stamp_batch(mark, header.base_offset, header.leader_epoch)
        settled = data.settled and header.producer_id >= 0 and header.base_offset < data.cleaning_to
        tagged = atomic and (settled or bool(header.flags & TRANSACTIONAL))
        kept = detach_batch(batch, was_transactional=tagged)
        yield read_batch_header(kept), kept


def _clamp_mark(mark: CompactionMark, limit: int | None) -> CompactionMark:
    if limit is None:
        return mark
    return mark._replace(
        clean_to=min(mark.clean_to, limit),
        forget_to=min(mark.forget_to, limit),
        history=tuple((time_ms, min(offset, limit)) for time_ms, offset in mark.history),
    )


class TransactionBoundaryFinder:
    """Finds the last offset of a log at which no transaction was open.

    Truncating the log inside a transaction would keep the transaction's records but remove its
    commit or abort marker.

    Args:
        offset: The log's start.

    Attributes:
        offset: The last offset found so far at which no transaction was open.
    """

    def __init__(self, offset: int) -> None:
        self.offset = offset
        self._open: set[int] = set()

    def take(self, header: BatchHeader) -> None:
        """Update the set of open transactions from the next batch's header."""
        if is_marker(header):
            self._open.discard(header.producer_id)
        elif header.flags & TRANSACTIONAL:
            self._open.add(header.producer_id)
        if not self._open:
            self.offset = header.next_offset
