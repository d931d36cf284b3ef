"""The header of Kafka's record batches (magic 2), read and checked without decoding the records.

Everything is big-endian::

     0  i64 base_offset         17  u32 crc                 43  i64 producer_id
     8  i32 length behind here  21  u16 attributes          51  i16 producer_epoch
    12  i32 leader_epoch        23  i32 last_offset_delta   53  i32 base_sequence
    16  i8  magic (2)           27  i64 base_timestamp_ms   57  i32 record_count
                                35  i64 max_timestamp_ms    61  records

The checksum is CRC32C of every byte from 21 on, so a leader can set the base offset and the leader
epoch without recomputing it.
"""

from __future__ import annotations

import struct
from functools import cache
from typing import TYPE_CHECKING

from streambus_protocol._records.compression import Codec
from streambus_protocol._records.header import RECORDS_MAX, BatchFlags, BatchHeader
from streambus_protocol._tuples import NamedTuple
from streambus_protocol.errors import (
    CorruptBatchError,
    UnsupportedBatchError,
    UnsupportedCodecError,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

HEADER = struct.Struct(">qiibIHiqqqhii")
RECORD_BATCH_HEADER_BYTES = HEADER.size
CHECKSUMMED_HEADER = struct.Struct(">Hiqqqhii")
CHECKSUMMED_FROM = 21
PREFIX = struct.Struct(">qiibI")
LENGTH_FROM = 12
"""The position in a batch of the first byte that its length field counts."""
OFFSET_AND_LENGTH = struct.Struct(">qi")
MAGIC_AT = 16
MAGIC = 2
OLD_MAGIC_MAX = 1

CODEC_BITS = 7
APPEND_TIME = 8
TRANSACTIONAL = 16
CONTROL = 32
DELETE_HORIZON = 64
_KNOWN_BITS = 127
_CODEC_MAX = int(max(Codec))
_new_tuple = tuple.__new__

_FLAGS = {
    APPEND_TIME: int(BatchFlags.LOG_APPEND_TIME),
    TRANSACTIONAL: int(BatchFlags.TRANSACTIONAL),
    CONTROL: int(BatchFlags.CONTROL),
}
_FLAGS_OF = [
    sum(flag for bit, flag in _FLAGS.items() if attributes & bit) for attributes in range(128)
]
_SHARED_FLAGS = 7  # the other flags have no Kafka equivalent
_ATTRIBUTES_OF = [sum(bit for bit, flag in _FLAGS.items() if flags & flag) for flags in range(8)]


class RecordBatchHeader(NamedTuple):
    """The header of a Kafka batch, field by field in its order.

    Attributes:
        base_offset: offset of the first record.
        length: bytes of the batch after this field; ``size`` is the total.
        leader_epoch: epoch of the leader that appended the batch; -1 until it is appended.
        magic: 2.
        crc: CRC32C of the batch from its attributes on.
        attributes: codec, timestamp type and kind of the batch, as bits.
        last_offset_delta: last record's offset minus base_offset, even if that record was removed.
        base_timestamp_ms: the timestamp that the timestamp deltas count from.
        max_timestamp_ms: the largest timestamp of a record.
        producer_id: -1, or the id of an idempotent producer.
        producer_epoch: -1, or the producer's epoch.
        base_sequence: -1, or the producer's sequence number of the first record.
        record_count: how many records there are; 0 if compaction has removed all of them.
    """

    base_offset: int
    length: int
    leader_epoch: int
    magic: int
    crc: int
    attributes: int
    last_offset_delta: int
    base_timestamp_ms: int
    max_timestamp_ms: int
    producer_id: int
    producer_epoch: int
    base_sequence: int
    record_count: int

    @property
    def size(self) -> int:
        """Bytes of the whole batch."""
        return self.length + LENGTH_FROM

    @property
    def codec(self) -> int:
        """How the records are compressed: a Codec number."""
        return self.attributes & CODEC_BITS

    @property
    def flags(self) -> int:
        """The batch's kind, as BatchFlags bits."""
        return _FLAGS_OF[self.attributes & _KNOWN_BITS]

    @property
    def next_offset(self) -> int:
        """The offset that follows the batch."""
        return self.base_offset + self.last_offset_delta + 1


def attributes_of(codec: int, flags: int) -> int:
    """Return Kafka's attributes for a codec and BatchFlags bits."""
    return codec | _ATTRIBUTES_OF[flags & _SHARED_FLAGS]


def read_record_batch_header(data: bytes | memoryview, position: int = 0) -> RecordBatchHeader:
    """Read a header and validate its fields and length, without verifying the checksum.

    Raises:
        CorruptBatchError: fewer bytes than declared, or fields that contradict each other.
        UnsupportedBatchError: a magic other than 2, or unknown attributes.
        UnsupportedCodecError: unknown codec.
    """
    available = len(data) - position
    if available < RECORD_BATCH_HEADER_BYTES:
        raise CorruptBatchError(
            f"{available} bytes where a header of {RECORD_BATCH_HEADER_BYTES} is expected"
        )
    header: RecordBatchHeader = _new_tuple(RecordBatchHeader, HEADER.unpack_from(data, position))
    _, length, _, magic, _, attributes, last_delta, _, _, _, _, _, count = header
    if magic != MAGIC or attributes > _KNOWN_BITS:
        raise UnsupportedBatchError(
            f"a batch of magic {magic} with attributes 0x{attributes:04x}: magic {MAGIC} and "
            f"attributes up to 0x{_KNOWN_BITS:04x} are known"
        )
    if attributes & CODEC_BITS > _CODEC_MAX:
        raise UnsupportedCodecError(attributes & CODEC_BITS)
    if not RECORD_BATCH_HEADER_BYTES <= length + LENGTH_FROM <= available:
        raise CorruptBatchError(
            f"a batch declares {length + LENGTH_FROM} bytes, {available} are available"
        )
    if not 0 <= count <= RECORDS_MAX or last_delta < count - 1:
        raise CorruptBatchError(
            f"invalid batch header: {count} records with last offset delta {last_delta}"
        )
    return header


def check_record_batch(data: bytes | memoryview, position: int = 0) -> RecordBatchHeader:
    """Read a header and verify the checksum, as a receiver must before storing a batch.

    Raises:
        CorruptBatchError: as for ``read_record_batch_header``, or the checksum is wrong.
        ModuleNotFoundError: the package ``crc32c`` is missing; the extra ``kafka`` installs it.
    """
    header = read_record_batch_header(data, position)
    covered = memoryview(data)[position + CHECKSUMMED_FROM : position + LENGTH_FROM + header.length]
    if crc32c_function()(covered) != header.crc:
        raise CorruptBatchError(
            f"checksum of a batch of {header.size} bytes does not match: the batch is corrupt"
        )
    return header


def set_record_batch_producer(batch: bytes | memoryview, producer_id: int) -> bytes:
    """Return the batch with a new producer id, keeping its epoch and sequence numbers.

    A proxy needs this to keep the producer ids of two clusters from colliding.

    Args:
        batch: one whole batch of magic 2; its checksum is verified.
        producer_id: the new producer id, which must fit in 63 bits.

    Raises:
        BatchError: as for ``check_record_batch``.
        ModuleNotFoundError: the package ``crc32c`` is missing; the extra ``kafka`` installs it.
    Cost: two checksums and one copy.
    """
    header = check_record_batch(batch)._replace(producer_id=producer_id)
    section = memoryview(batch)[RECORD_BATCH_HEADER_BYTES : header.size]
    crc32c = crc32c_function()
    header = header._replace(crc=crc32c(section, crc32c(CHECKSUMMED_HEADER.pack(*header[5:]))))
    return b"".join((HEADER.pack(*header), section))


def iterate_record_batches(
    data: bytes | memoryview,
) -> Iterator[tuple[RecordBatchHeader, memoryview]]:
    """Walk over the batches of a fetched partition.

    A broker may truncate the last batch; that batch is skipped, and the next fetch returns it.

    Yields:
        Each header with a view of its batch; checksums are verified on decoding the records.

    Raises:
        CorruptBatchError, UnsupportedBatchError, UnsupportedCodecError: as for
            ``read_record_batch_header``.
    """
    view = memoryview(data)
    position = 0
    while len(view) - position >= LENGTH_FROM:
        _, length = OFFSET_AND_LENGTH.unpack_from(view, position)
        stop = position + LENGTH_FROM + length
        if stop > len(view):
            return
        yield read_record_batch_header(view, position), view[position:stop]
        position = stop


@cache
def crc32c_function() -> Callable[..., int]:
    """The checksum of Kafka's batches: ``crc32c(data, checksum_of_what_precedes=0)``.

    Raises:
        ModuleNotFoundError: the package ``crc32c`` is missing.
    """
    try:
        from crc32c import crc32c
    except ModuleNotFoundError as error:
        message = "Kafka's checksums need crc32c: pip install 'crc32c>=2.7,<3'"
        raise ModuleNotFoundError(message, name="crc32c") from error
    function: Callable[..., int] = crc32c
    return function


def native_header(header: RecordBatchHeader) -> BatchHeader:
    """Convert a Kafka batch header to a StreamBus header, keeping Kafka's checksum and length."""
    return BatchHeader(
        base_offset=header.base_offset,
        leader_epoch=header.leader_epoch,
        checksum=header.crc,
        length=header.size,
        magic=header.magic,
        codec=header.codec,
        flags=header.flags,
        record_count=header.record_count,
        last_offset_delta=header.last_offset_delta,
        columns_length=0,
        base_timestamp_ms=header.base_timestamp_ms,
        max_timestamp_ms=header.max_timestamp_ms,
        producer_id=header.producer_id,
        base_sequence=header.base_sequence,
        producer_epoch=header.producer_epoch,
        reserved=0,
    )
