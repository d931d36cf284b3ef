"""The fixed header of a record batch, and how a broker validates it and assigns offsets.

A broker never decodes the columns. It reads this header, verifies the checksum, and writes the base
offset and the leader epoch into the first 12 bytes. That is why the checksum leaves them out
(``docs/formats/batch.md``). Everything is big-endian::

     0  i64 base_offset          28  u32 record_count         56  i64 producer_id
     8  i32 leader_epoch         32  u32 last_offset_delta    64  i32 base_sequence
    12  u64 checksum             36  u32 columns_length       68  i16 producer_epoch
    20  u32 length               40  i64 base_timestamp_ms    70  u16 reserved (0)
    24  u8  magic (1 or 2)       48  i64 max_timestamp_ms     72  columns
    25  u8  codec
    26  u16 flags
"""

from __future__ import annotations

import struct
from enum import IntFlag
from typing import TYPE_CHECKING

from xxhash import xxh3_64_intdigest

from streambus_protocol._records.compression import DECOMPRESSED_BYTES_MAX, Codec
from streambus_protocol._tuples import NamedTuple
from streambus_protocol.errors import (
    BatchTooLargeError,
    CorruptBatchError,
    UnsupportedBatchError,
    UnsupportedCodecError,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

HEADER = struct.Struct(">qiQIBBHIIIqqqihH")
BATCH_HEADER_BYTES = HEADER.size
OFFSET_AND_EPOCH = struct.Struct(">qi")
"""The part of the header that the leader writes: base offset and leader epoch."""
OFFSET_AND_EPOCH_BYTES = OFFSET_AND_EPOCH.size
PREFIX = struct.Struct(">qiQ")
CHECKSUMMED_FROM = PREFIX.size
"""The checksum covers every byte from here to the end of the batch."""
CHECKSUMMED_HEADER = struct.Struct(">IBBHIIIqqqihH")
BATCH_EXTENT = struct.Struct(">q12xI8xI")
"""Three fields of the header: base offset, length and last offset delta."""
BATCH_MAGIC_AT = 24
"""The position of the magic byte in a batch."""
BATCH_PRODUCER_AT = 56
"""The position of the producer id in a batch."""

MAGIC = 1
KAFKA_MAGIC = 2
"""The magic byte of a stored batch whose records are in Kafka's format, as the client sent them.

See ``kafka/_stored``.
"""
KAFKA_BATCH_BYTES_MIN = HEADER.size + 6
_KAFKA_ADDED_BYTES = KAFKA_BATCH_BYTES_MIN - 61  # stored header size minus Kafka's header size
_COPY_BYTES_MAX = 4096
_EXPANSION_MAX = 4  # rejects decompression bombs: consumers allocate the declared size
BATCH_BYTES_MAX = 99 * 1024 * 1024
"""The largest batch of any topic: it has to fit into a frame to be replicated and restored."""
RECORDS_MAX = 1_000_000
"""The maximum number of records in a batch."""
NO_PRODUCER_ID = -1
_new_tuple = tuple.__new__
_CODEC_MAX = int(max(Codec))


class BatchFlags(IntFlag):
    """The header's flags; the other bits are reserved and must be 0."""

    TRANSACTIONAL = 1
    CONTROL = 2
    """The records are markers for the brokers, not data."""
    LOG_APPEND_TIME = 4
    """Every record's timestamp is max_timestamp_ms, set by the leader."""
    THINNED = 8
    """Compaction has removed records; the batch still covers their offsets."""


_KNOWN_FLAGS = sum(BatchFlags)
_MAGICS = (MAGIC, KAFKA_MAGIC)
# Plain ints for the paths that run for every batch: an operation on an IntFlag costs a microsecond.
_CONTROL = int(BatchFlags.CONTROL)
TRANSACTIONAL = int(BatchFlags.TRANSACTIONAL)
LOG_APPEND_TIME = int(BatchFlags.LOG_APPEND_TIME)
THINNED = int(BatchFlags.THINNED)


class BatchHeader(NamedTuple):
    """A batch's header, field by field in its stored order.

    Attributes:
        base_offset: offset of the first record.
        leader_epoch: epoch of the leader that appended the batch; -1 until it is appended.
        checksum: xxh3-64 of the batch from byte 20 on.
        length: bytes of the whole batch, header included.
        magic: 1 for native columns, 2 for Kafka records.
        codec: a Codec number.
        flags: BatchFlags bits.
        record_count: 1 to RECORDS_MAX.
        last_offset_delta: last record's offset minus base_offset; at least record_count - 1, and
            more if compaction has removed records.
        columns_length: bytes of the columns before compression; 0 (unknown) for Kafka's records.
        base_timestamp_ms: the timestamp that the timestamp deltas count from.
        max_timestamp_ms: the largest timestamp of a record.
        producer_id: -1, or the id of an idempotent producer.
        base_sequence: -1, or the producer's sequence number of the first record. An imported batch
            uses this field for its leader epoch in the source cluster.
        producer_epoch: -1, or the producer's epoch.
        reserved: 0.
    """

    base_offset: int
    leader_epoch: int
    checksum: int
    length: int
    magic: int
    codec: int
    flags: int
    record_count: int
    last_offset_delta: int
    columns_length: int
    base_timestamp_ms: int
    max_timestamp_ms: int
    producer_id: int
    base_sequence: int
    producer_epoch: int
    reserved: int

    @property
    def last_offset(self) -> int:
        """The offset of the last record."""
        return self.base_offset + self.last_offset_delta

    @property
    def next_offset(self) -> int:
        """The offset that follows the batch."""
        return self.base_offset + self.last_offset_delta + 1

    @property
    def source_epoch(self) -> int:
        """The batch's leader epoch in the cluster that it was imported from; -1 if not imported."""
        return -1 if self.producer_id >= 0 else self.base_sequence

    @property
    def was_transactional(self) -> bool:
        """Whether the batch was transactional in the cluster that an atomic link copied it from."""
        return self.producer_id < 0 and self.producer_epoch == 0


def read_batch_header(data: bytes | memoryview, position: int = 0) -> BatchHeader:
    """Read a header and validate its fields and length, without verifying the checksum.

    Raises:
        CorruptBatchError: fewer bytes than declared, or fields that contradict each other.
        UnsupportedBatchError: unknown magic, flags or reserved field.
        UnsupportedCodecError: unknown codec.
    """
    available = len(data) - position
    if available < BATCH_HEADER_BYTES:
        raise CorruptBatchError(
            f"{available} bytes where a batch header of {BATCH_HEADER_BYTES} is expected"
        )
    header: BatchHeader = _new_tuple(BatchHeader, HEADER.unpack_from(data, position))
    (_, _, _, length, magic, codec, flags, count, last_delta, _, _, _, _, _, _, reserved) = header
    if not MAGIC <= magic <= KAFKA_MAGIC or flags & ~_KNOWN_FLAGS or reserved:
        raise UnsupportedBatchError(
            f"batch of magic {magic}, flags 0x{flags:04x}, reserved {reserved}: only magic {MAGIC} "
            f"and {KAFKA_MAGIC}, and flags 0x{_KNOWN_FLAGS:04x} are known; upgrade this side"
        )
    if codec > _CODEC_MAX:
        raise UnsupportedCodecError(codec)
    if not BATCH_HEADER_BYTES < length <= available:
        raise CorruptBatchError(f"a batch declares {length} bytes, {available} are available")
    if magic == KAFKA_MAGIC and length <= KAFKA_BATCH_BYTES_MIN:
        raise CorruptBatchError(f"a batch of Kafka's records is too short: only {length} bytes")
    if not 0 < count <= RECORDS_MAX or last_delta < count - 1:
        raise CorruptBatchError(
            f"invalid batch header: {count} records with last offset delta {last_delta}"
        )
    return header


def check_batch(data: bytes | memoryview, position: int = 0) -> BatchHeader:
    """Read a header and verify the checksum, as a receiver must before storing a batch.

    Raises:
        CorruptBatchError: as for ``read_batch_header``, or the checksum is wrong.
    """
    header = read_batch_header(data, position)
    start, stop = position + CHECKSUMMED_FROM, position + header[3]
    # Copying a few bytes is cheaper than making two views of them.
    covered = data[start:stop] if stop - start <= _COPY_BYTES_MAX else memoryview(data)[start:stop]
    if xxh3_64_intdigest(covered) != header[2]:
        raise CorruptBatchError(
            f"checksum of a batch of {header.length} bytes does not match: the batch is corrupt"
        )
    return header


def check_produced_batch(data: bytes | memoryview, batch_bytes_max: int) -> BatchHeader:
    """Validate that a producer's data is exactly one new batch.

    Args:
        data: the complete batch; its offset and leader epoch are ignored.
        batch_bytes_max: the topic's max_message_bytes. A Kafka batch is measured at the size that
            the producer sent.

    Raises:
        BatchTooLargeError: it is over the limit, or expands to more than 4 times the limit.
        CorruptBatchError: the checksum or layout is invalid, or extra bytes follow the batch.
        UnsupportedBatchError: a control batch (only brokers write those), a compacted batch, a
            transactional batch without its id, or an unsupported header.
    """
    size = len(data)
    if KAFKA_BATCH_BYTES_MIN < size <= batch_bytes_max:
        header: BatchHeader = _new_tuple(BatchHeader, HEADER.unpack_from(data))
        covered = (data if size <= _COPY_BYTES_MAX else memoryview(data))[CHECKSUMMED_FROM:]
        if (
            header.length == size
            and header.magic in _MAGICS
            and header.codec <= _CODEC_MAX
            and (not header.flags or (header.flags == TRANSACTIONAL and header.producer_id >= 0))
            and not header.reserved
            and header.last_offset_delta + 1 == header.record_count <= RECORDS_MAX
            and header.columns_length <= _EXPANSION_MAX * batch_bytes_max <= BATCH_BYTES_MAX
            and xxh3_64_intdigest(covered) == header.checksum
        ):
            return header
    return _diagnose_produced_batch(data, batch_bytes_max)


def _diagnose_produced_batch(data: bytes | memoryview, batch_bytes_max: int) -> BatchHeader:
    """Find the exact fault of an invalid batch, and apply the limits that hold for any topic."""
    size, batch_bytes_max = len(data), min(batch_bytes_max, BATCH_BYTES_MAX)
    if size > KAFKA_BATCH_BYTES_MIN and data[BATCH_MAGIC_AT] == KAFKA_MAGIC:
        size -= _KAFKA_ADDED_BYTES
    if size > batch_bytes_max:
        raise BatchTooLargeError("a batch", size, batch_bytes_max)
    header = check_batch(data)
    limit = min(_EXPANSION_MAX * batch_bytes_max, DECOMPRESSED_BYTES_MAX)
    if header.columns_length > limit:
        raise BatchTooLargeError("decompressed columns", header.columns_length, limit)
    if header.length != len(data):
        raise CorruptBatchError(f"{len(data) - header.length} unexpected bytes follow the batch")
    if header.flags & _CONTROL:
        raise UnsupportedBatchError("a producer may not send a control batch")
    if header.flags & TRANSACTIONAL and header.producer_id < 0:
        raise UnsupportedBatchError("a transactional batch has no transaction id")
    if header.flags & THINNED:
        raise UnsupportedBatchError("a producer may not send a compacted batch")
    if header.last_offset_delta != header.record_count - 1:
        raise CorruptBatchError("a new batch has gaps between its offsets")
    return header


def stamp_batch(data: bytes, base_offset: int, leader_epoch: int) -> bytes:
    """Return the batch with its base offset and leader epoch set; the checksum stays valid."""
    return OFFSET_AND_EPOCH.pack(base_offset, leader_epoch) + data[OFFSET_AND_EPOCH_BYTES:]


def iterate_batches(data: bytes | memoryview) -> Iterator[tuple[BatchHeader, memoryview]]:
    """Iterate over consecutive whole batches, as a fetch returns them.

    Yields:
        Each header with a view of its batch; checksums are verified on decoding the columns.

    Raises:
        CorruptBatchError: the bytes do not divide into whole batches.
    """
    view = memoryview(data)
    position = 0
    while position < len(view):
        header = read_batch_header(view, position)
        stop = position + header.length
        yield header, view[position:stop]
        position = stop
