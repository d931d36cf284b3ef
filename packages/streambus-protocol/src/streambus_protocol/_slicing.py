"""Copies chosen records out of a stored batch of either format, without decoding them."""

from __future__ import annotations

from array import array
from itertools import chain
from typing import TYPE_CHECKING

import msgpack

from streambus_protocol._batches import with_header
from streambus_protocol._records.compression import DECOMPRESSED_BYTES_MAX, compress, decompress
from streambus_protocol._records.header import (
    BATCH_HEADER_BYTES,
    KAFKA_MAGIC,
    THINNED,
    BatchHeader,
    read_batch_header,
)
from streambus_protocol._wire.packing import pack_value
from streambus_protocol.errors import CorruptBatchError

if TYPE_CHECKING:
    from collections.abc import Sequence

_COLUMNS = 5
_NIL, _FIVE_ITEMS, _ARRAY_32 = b"\xc0", b"\x95", b"\xdd"  # from msgpack's specification


def uncompressed_records(header: BatchHeader, batch: bytes) -> bytes | bytearray | memoryview:
    """The encoded records of a whole batch, in either format.

    Raises:
        BatchError: The batch does not decompress.
    """
    if header.magic == KAFKA_MAGIC:
        from streambus_protocol.kafka import _compression, _stored

        section = memoryview(batch)[_stored.RECORDS_FROM : header.length]
        if not header.codec:
            return section
        return _compression.decompress_records(header.codec, section, DECOMPRESSED_BYTES_MAX)
    section = memoryview(batch)[BATCH_HEADER_BYTES : header.length]
    return decompress(header.codec, section, header.columns_length)


class BatchSlicer:
    """Builds smaller batches from one batch. Their readers validate the records.

    Args:
        batch: One whole batch, whose checksum was verified.
        positions: The attribute of an earlier slicer of this batch; it saves finding them again.

    Attributes:
        positions: For each column, where its entries begin and where it ends; empty for an omitted
            column. Kafka's records are one column.
        decompressed_bytes: The memory that the slicer holds besides the batch and the positions.

    Raises:
        BatchError: The batch does not decompress, or does not divide into its records.
    """

    __slots__ = ("_header", "_payload", "decompressed_bytes", "positions")

    def __init__(self, batch: bytes, positions: Sequence[Sequence[int]] = ()) -> None:
        self._header = header = read_batch_header(batch)
        payload = uncompressed_records(header, batch)
        if header.magic == KAFKA_MAGIC:
            from streambus_protocol.kafka import _records

            self.positions = positions or [
                _records.record_positions(bytes(payload), header.record_count)
            ]
        else:
            self.positions = positions or _column_positions(payload, header.record_count)
        self._payload = memoryview(payload)
        self.decompressed_bytes = len(payload) if header.codec else 0

    def select(self, runs: Sequence[range]) -> bytes:
        """Build a batch for readers; its sequence numbers and largest timestamp are not adjusted.

        Args:
            runs: Ascending, disjoint and non-empty ranges of record indexes; at least one.

        Cost: a copy of the chosen records, and their compression if the batch has a codec.
        """
        header, count, payload = self._header, sum(map(len, runs)), self._payload
        columns = [
            [payload[starts[run.start] : starts[run.stop]] for run in runs] if starts else None
            for starts in self.positions
        ]
        if header.magic == KAFKA_MAGIC:
            from streambus_protocol.kafka._stored import wrap_section

            return wrap_section(header._replace(record_count=count), b"".join(columns[0] or ()))
        parts: list[bytes | memoryview] = [_FIVE_ITEMS]
        for column in columns:
            parts += (_ARRAY_32, count.to_bytes(4), *column) if column else (_NIL,)
        base, last_delta, flags = header.base_offset, header.last_offset_delta, header.flags
        if not columns[-1] and len(runs) == 1:  # consecutive offsets need no column
            base, last_delta = base + runs[0].start, count - 1
        else:
            flags |= THINNED
            if not columns[-1]:
                parts[-1] = pack_value(list(chain.from_iterable(runs)))
        body = compress(header.codec, uncompressed := b"".join(parts))
        sliced = BatchHeader(
            base, header.leader_epoch, 0, BATCH_HEADER_BYTES + len(body), header.magic,
            header.codec, flags, count, last_delta, len(uncompressed), *header[10:],
        )  # fmt: skip
        return with_header(sliced, body)


def _column_positions(payload: bytes | bytearray | memoryview, count: int) -> list[Sequence[int]]:
    unpacker = msgpack.Unpacker(read_size=len(payload) + 1, max_buffer_size=len(payload) + 1)
    skip, tell, columns = unpacker.skip, unpacker.tell, list["Sequence[int]"]()
    try:
        unpacker.feed(payload)
        if unpacker.read_array_header() != _COLUMNS:
            raise CorruptBatchError("a batch does not consist of five columns")
        for _ in range(_COLUMNS):
            columns.append(starts := array("I"))
            if payload[tell()] == _NIL[0]:
                skip()
            elif unpacker.read_array_header() == count:
                starts.append(tell())
                starts.fromlist([skip() or tell() for _ in range(count)])
            else:
                raise CorruptBatchError(f"a column does not have the {count} entries of its batch")
    except (ValueError, IndexError, msgpack.UnpackException) as error:
        raise CorruptBatchError(f"the columns of a batch cannot be read: {error}") from error
    return columns
