"""Filter fetched batches for committed records. Pure.

A read-committed fetch ends before the first open transaction, and lists the aborted transactions.
The response still contains aborted records and transaction markers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from streambus_protocol import BatchFlags, kafka

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_MAGIC, _MAGIC_AT, _LENGTH_FROM = 2, 16, 12
_OLD_ATTRIBUTES_AT, _OLD_CODEC_BITS, _OLD_APPEND_TIME = 17, 7, 8
_CONTROL, _TRANSACTIONAL = int(BatchFlags.CONTROL), int(BatchFlags.TRANSACTIONAL)


class CommittedBatches(NamedTuple):
    """The committed batches that a fetch returned for one partition.

    Attributes:
        batches: Whole batches of magic 2 with committed records.
        next_offset: The offset of the next fetch, after all examined batches.
        leader_epoch: The leader epoch of the last batch that was examined; -1 for none.
        present_count: The offsets that still hold a record or marker, committed or not.
    """

    batches: list[bytes | memoryview]
    next_offset: int
    leader_epoch: int
    present_count: int = 0


def filter_committed(
    records: bytes | bytearray | memoryview,
    aborted: Iterable[tuple[int, int]],
    offset: int,
    end: int,
) -> CommittedBatches:
    """Leave out aborted records, markers, and batches that compaction has emptied.

    Messages of magic 0 and 1, which old logs still hold, become batches of magic 2.

    Args:
        records: The record batches of the fetch response.
        aborted: ``(producer id, first offset)`` of aborted transactions.
        offset: The fetch offset; earlier records in the first batch are left out.
        end: The last stable offset; records from there on are left out.

    Raises:
        BatchError: The bytes are not valid batches.
    """
    pending_aborts = sorted(aborted, key=lambda each: each[1], reverse=True)
    aborted_producers: set[int] = set()
    found: list[bytes | memoryview] = []
    epoch, next_offset, present = -1, offset, 0
    for raw in _split_batches(records):
        batch: bytes | memoryview = raw
        if batch[_MAGIC_AT] < _MAGIC:
            batch = _reencode(batch, offset)
            if not batch:
                continue
        header = kafka.read_record_batch_header(batch)
        if header.next_offset <= offset:
            continue
        if header.base_offset >= end:
            next_offset = max(next_offset, end)  # compaction may have left a gap before it
            break
        next_offset, epoch = header.next_offset, header.leader_epoch
        present += max(0, header.record_count - max(0, offset - header.base_offset))
        while pending_aborts and pending_aborts[-1][1] < header.next_offset:
            aborted_producers.add(pending_aborts.pop()[0])
        flags = header.flags
        if flags & _CONTROL:
            if flags & _TRANSACTIONAL:
                aborted_producers.discard(header.producer_id)
        elif header.record_count and not (
            flags & _TRANSACTIONAL and header.producer_id in aborted_producers
        ):
            if header.base_offset < offset:
                batch = _reencode(batch, offset)
            if batch:
                found.append(batch)
    return CommittedBatches(found, next_offset, epoch, present)


def _split_batches(records: bytes | bytearray | memoryview) -> Iterator[memoryview]:
    """Split fetched bytes into complete batches, ignoring a truncated last batch."""
    view, at = memoryview(records), 0
    while len(view) - at > _MAGIC_AT:
        stop = at + _LENGTH_FROM + int.from_bytes(view[at + 8 : at + _LENGTH_FROM], "big")
        if not at + _MAGIC_AT < stop <= len(view):
            return
        yield view[at:stop]
        at = stop


def _reencode(batch: bytes | memoryview, offset: int) -> bytes:
    """Re-encode the records from ``offset`` on as a magic 2 batch; empty if there are none."""
    [columns] = kafka.iterate_records(batch)
    header = columns.header
    rows = [index for index, each in enumerate(columns.offsets) if each >= offset]
    if not rows:
        return b""
    first, flags, codec = rows[0], header.flags & BatchFlags.LOG_APPEND_TIME, header.codec
    if batch[_MAGIC_AT] < _MAGIC:  # the decoded header of old messages lacks flags and codec
        attributes = batch[_OLD_ATTRIBUTES_AT]
        codec = attributes & _OLD_CODEC_BITS
        flags = BatchFlags.LOG_APPEND_TIME if attributes & _OLD_APPEND_TIME else BatchFlags(0)
    offsets = columns.offsets[first:]
    return kafka.encode_record_batch(
        columns.values[first:],
        columns.keys and columns.keys[first:],
        base_timestamp_ms=header.base_timestamp_ms,
        timestamp_deltas=columns.timestamp_deltas and columns.timestamp_deltas[first:],
        flat_headers=columns.flat_headers and columns.flat_headers[first:],
        offset_deltas=[each - offsets[0] for each in offsets],
        codec=codec,
        flags=flags,
        base_offset=offsets[0],
        leader_epoch=header.leader_epoch,
        max_timestamp_ms=header.max_timestamp_ms if flags else None,
    )
