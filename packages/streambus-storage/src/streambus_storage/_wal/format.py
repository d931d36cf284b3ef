"""The WAL file format, specified in docs/formats/wal.md.

Rules:

- A record's checksum is seeded with the checksum of its segment's header, which holds a random
  salt. So a record is valid in its own file only. Recovery searches a torn tail for
  records. Without the salt, a value that holds a copy of another log could pass as a record.
- Every record carries the sequence number up to which the log was known to be durable when it
  was written. That is how recovery distinguishes a torn tail from corruption: see `_wal.reader`.
- Sequence numbers are consecutive over all records of all segments.

All integers are little-endian.
"""

from __future__ import annotations

import struct
from itertools import accumulate, islice
from typing import TYPE_CHECKING

import msgpack
from xxhash import xxh3_64, xxh3_64_intdigest

from streambus_storage._options import VALUE_BYTES_MAX
from streambus_storage._tuples import NamedTuple
from streambus_storage.errors import CorruptionError, FormatVersionError

if TYPE_CHECKING:
    from collections.abc import Iterator

_FEW_KEYS, _SMALL_BUFFER_BYTES, _BUFFER_BYTES = 4, 1024, 256 * 1024
"""Initial packer buffer sizes. Allocating the large buffer would slow down small batches."""

WAL_MAGIC = b"SBUSWAL\n"
WAL_VERSION = 1
_HEADER = struct.Struct("<8sIIQ")  # magic, version, salt, segment; then the checksum of these
_CHECKSUM = struct.Struct("<Q")
WAL_HEADER_BYTES = _HEADER.size + _CHECKSUM.size

WAL_BLOCK_BYTES = 4096
"""Padding ends at a multiple of this size, the usual size of a file system's blocks."""

RECORD_MAGIC = b"\xb5\x1a\x9d"
PUT, DELETE, BATCH, SYNC_MARKER = 1, 2, 3, 4
_TAGS = {kind: int.from_bytes(RECORD_MAGIC + bytes((kind,)), "little") for kind in range(1, 5)}
_KINDS = {tag: kind for kind, tag in _TAGS.items()}
_PUT_TAG, _DELETE_TAG, _BATCH_TAG, _SYNC_MARKER_TAG = (
    _TAGS[k] for k in (PUT, DELETE, BATCH, SYNC_MARKER)
)

_RECORD_HEADER = struct.Struct("<IIQQ")  # tag, payload length, first sequence, durable sequence
_KEYED_HEADER = struct.Struct(
    "<IIQQH"
)  # `_RECORD_HEADER` and the key's length, which starts the payload
RECORD_HEADER_BYTES = _CHECKSUM.size + _RECORD_HEADER.size
_KEY_LENGTH = struct.Struct("<H")
_PUT_HEADER = struct.Struct("<QIIQQH")  # checksum, head and key length of a put
_pack_keyed_head, _pack_checksum = _KEYED_HEADER.pack, _CHECKSUM.pack  # for `encode_put`

_KEY_KINDS = frozenset((bytes,))
_VALUE_KINDS = frozenset((bytes, type(None)))

RangeOperation = tuple[int, bytes, bytes]
"""A range delete in a batch: (position among the batch's operations, start key, stop key)."""


class WalRecord(NamedTuple):
    """A decoded record.

    Attributes:
        offset: Where it begins in its file.
        end: Where the next one begins.
        sequence: Sequence number of its first operation.
        durable: The highest durable sequence number at the time this record was written.
        keys: Keys in order of operation.
        values: One per key; None deletes.
        ranges: Range deletes with their position among all operations.
        joined: Records that were joined into this one, see `decode_puts`.
    """

    offset: int
    end: int
    sequence: int
    durable: int
    keys: list[bytes]
    values: list[bytes | None]
    ranges: list[RangeOperation]
    joined: int = 1

    @property
    def is_sync_marker(self) -> bool:
        """Whether this record has no operations and only stores the durable sequence number."""
        return not (self.keys or self.ranges)

    @property
    def last_sequence(self) -> int:
        """Sequence number of this record's last operation, or the preceding one if it has none."""
        return self.sequence + len(self.keys) + len(self.ranges) - 1


def encode_wal_header(segment: int, salt: int) -> bytes:
    """Return the first bytes of a segment's file; ``salt``: 32 random bits."""
    head = _HEADER.pack(WAL_MAGIC, WAL_VERSION, salt, segment)
    return head + _CHECKSUM.pack(xxh3_64_intdigest(head))


def check_wal_header(data: bytes, segment: int, path: str) -> int:
    """Check the first bytes of a segment's file; return the seed of its records' checksums.

    Raises:
        CorruptionError: The header is truncated, corrupt, or belongs to another segment.
        FormatVersionError: The file has a newer format version.
    """
    if len(data) < WAL_HEADER_BYTES:
        raise CorruptionError(path, len(data), "the segment's header is truncated")
    magic, version, _, found = _HEADER.unpack_from(data)
    if magic != WAL_MAGIC or wal_seed(data) != xxh3_64_intdigest(data[: _HEADER.size]):
        raise CorruptionError(path, 0, "the segment's header is damaged")
    if not 1 <= version <= WAL_VERSION:
        raise FormatVersionError(path, version, WAL_VERSION)
    if found != segment:
        raise CorruptionError(path, 16, f"the header belongs to segment {found}")
    return wal_seed(data)


def wal_seed(header: bytes) -> int:
    """Return the seed of the records' checksums: the checksum of the segment's header."""
    seed: int = _CHECKSUM.unpack_from(header, _HEADER.size)[0]
    return seed


def encode_put(seed: int, sequence: int, durable: int, key: bytes, value: bytes) -> bytes:
    """Return the record of one put. On the hot path: one struct, one hash, one join."""
    size = len(key)
    body = _pack_keyed_head(_PUT_TAG, 2 + size + len(value), sequence, durable, size) + key + value
    return _pack_checksum(xxh3_64_intdigest(body, seed)) + body


def encode_put_parts(
    seed: int, sequence: int, durable: int, key: bytes, value: bytes
) -> tuple[bytes, bytes]:
    """Return the record of one put in two parts, so that a large value is not copied."""
    size = len(key)
    head = _KEYED_HEADER.pack(_PUT_TAG, 2 + size + len(value), sequence, durable, size) + key
    checksum = xxh3_64(head, seed)
    checksum.update(value)
    return _CHECKSUM.pack(checksum.intdigest()) + head, value


def encode_delete(seed: int, sequence: int, durable: int, key: bytes) -> bytes:
    """Return the record of one delete."""
    size = len(key)
    body = _KEYED_HEADER.pack(_DELETE_TAG, 2 + size, sequence, durable, size) + key
    return _CHECKSUM.pack(xxh3_64_intdigest(body, seed)) + body


def encode_sync_marker(seed: int, sequence: int, durable: int) -> bytes:
    """Encode a WAL record that has no operations and only stores the durable sequence number.

    ``sequence`` is the sequence number that the next write will receive.
    """
    body = _RECORD_HEADER.pack(_SYNC_MARKER_TAG, 0, sequence, durable)
    return _CHECKSUM.pack(xxh3_64_intdigest(body, seed)) + body


def encode_batch_payload(
    keys: list[bytes], values: list[bytes | None], ranges: list[RangeOperation]
) -> bytes:
    """Return a batch as msgpack columns: [keys, values, ranges]."""
    packer = msgpack.Packer(
        buf_size=_BUFFER_BYTES if len(keys) > _FEW_KEYS else _SMALL_BUFFER_BYTES
    )
    packed: bytes = packer.pack([keys, values, ranges])
    return packed


def value_offsets_in_batch(
    keys: list[bytes], values: list[bytes | None], bytes_min: int
) -> list[tuple[int, int]]:
    """Return the index and payload offset of each value of at least ``bytes_min`` bytes.

    The payload comes from `encode_batch_payload`. Cost: one pass over the lengths if no value
    qualifies.
    """
    if bytes_min > VALUE_BYTES_MAX or max(_lengths(values), default=0) < bytes_min:
        return []
    column = 1 if len(keys) < 16 else 3 if len(keys) < 1 << 16 else 5  # an array's head
    ends = accumulate(map(_packed_length, values), initial=1 + 2 * column)
    before = sum(map(_packed_length, keys))
    return [
        (at, before + end - len(value))
        for at, (value, end) in enumerate(zip(values, islice(ends, 1, None), strict=True))
        if value is not None and len(value) >= bytes_min
    ]


def _lengths(values: list[bytes | None]) -> Iterator[int]:
    return (len(value) for value in values if value is not None)


def _packed_length(item: bytes | None) -> int:
    """Return the size of a key or a value in msgpack."""
    if item is None:
        return 1
    size = len(item)
    return size + (2 if size < 1 << 8 else 3 if size < 1 << 16 else 5)


def encode_batch(seed: int, sequence: int, durable: int, payload: bytes) -> bytes:
    """Return the record of a batch whose payload was encoded before."""
    head = _RECORD_HEADER.pack(_BATCH_TAG, len(payload), sequence, durable)
    checksum = xxh3_64(head, seed)
    checksum.update(payload)  # saves a copy
    return _CHECKSUM.pack(checksum.intdigest()) + head + payload


def decode_record(data: bytes, offset: int, seed: int) -> WalRecord | str:
    """Decode the record at ``offset``, or describe why the bytes there are invalid."""
    if offset + RECORD_HEADER_BYTES > len(data):
        return "a record's header is truncated"
    tag, length, sequence, durable = _RECORD_HEADER.unpack_from(data, offset + 8)
    kind = _KINDS.get(tag)
    if kind is None:
        return "no record begins here"
    end = offset + RECORD_HEADER_BYTES + length
    if end > len(data):
        return "a record is truncated"
    (checksum,) = _CHECKSUM.unpack_from(data, offset)
    if checksum != xxh3_64_intdigest(memoryview(data)[offset + 8 : end], seed):
        return "a record's checksum does not match"
    payload = offset + RECORD_HEADER_BYTES
    keys: list[bytes] = []
    values: list[bytes | None] = []
    ranges: list[RangeOperation] = []
    if kind in (PUT, DELETE):
        if length < 2:
            return "a record has no key"
        (size,) = _KEY_LENGTH.unpack_from(data, payload)
        split = payload + 2 + size
        if split > end:
            return "a record's key is longer than the record"
        keys = [data[payload + 2 : split]]
        values = [data[split:end] if kind == PUT else None]
    elif kind == BATCH:
        columns = _decode_columns(data[payload:end])
        if columns is None:
            return "a batch does not hold columns"
        keys, values, ranges = columns
    return WalRecord(offset, end, sequence, durable, keys, values, ranges)


def decode_puts(
    data: bytes, offset: int, seed: int, sequence: int, count_max: int = 256
) -> WalRecord | None:
    """Decode a run of puts with consecutive sequence numbers as one record with many keys.

    This fast path takes about a third of the time of `decode_record`. Anything other than a valid
    put ends the run, and is left to `decode_record`.

    Returns:
        The joined record; None if no run of at least two puts begins here.
    """
    unpack, size = _PUT_HEADER.unpack_from, len(data)
    keys: list[bytes] = []
    values: list[bytes | None] = []
    begin, newest = offset, 0
    head_bytes = _PUT_HEADER.size
    for expected in range(sequence, sequence + count_max):
        start = offset + head_bytes
        if start > size:
            break
        checksum, tag, length, found, durable, key_bytes = unpack(data, offset)
        end = offset + RECORD_HEADER_BYTES + length
        split = start + key_bytes
        if tag != _PUT_TAG or found != expected or not split <= end <= size:
            break
        if xxh3_64_intdigest(data[offset + 8 : end], seed) != checksum:  # a view would cost more
            break
        keys.append(data[start:split])
        values.append(data[split:end])
        if durable > newest:
            newest = durable
        offset = end
    if len(keys) < 2:
        return None
    return WalRecord(begin, offset, sequence, newest, keys, values, [], len(keys))


def _decode_columns(
    payload: bytes,
) -> tuple[list[bytes], list[bytes | None], list[RangeOperation]] | None:
    """Decode a batch and validate its structure, which a correct checksum does not guarantee."""
    try:
        columns = msgpack.unpackb(payload, use_list=True)
    except ValueError, msgpack.UnpackException:
        return None
    if not (isinstance(columns, list) and len(columns) == 3):
        return None
    keys, values, rows = columns
    if not all(isinstance(column, list) for column in columns) or len(keys) != len(values):
        return None
    if not (set(map(type, keys)) <= _KEY_KINDS and set(map(type, values)) <= _VALUE_KINDS):
        return None
    ranges: list[RangeOperation] = []
    for row in rows:
        if not (isinstance(row, list) and [type(cell) for cell in row] == [int, bytes, bytes]):
            return None
        ranges.append((row[0], row[1], row[2]))
    return keys, values, ranges


def max_durable_sequence(data: bytes, offset: int, seed: int, above: int) -> int:
    """Search valid records anywhere after ``offset`` for a durable sequence greater than ``above``.

    Returns:
        The greatest one found, or ``above``.
    """
    newest = above
    at = data.find(RECORD_MAGIC, offset)
    while at >= 0:
        begin = at - 8
        if begin >= offset and begin + RECORD_HEADER_BYTES <= len(data):
            durable = _RECORD_HEADER.unpack_from(data, at)[3]
            # Verify checksums only for records that would prove corruption.
            if durable > newest and isinstance(decode_record(data, begin, seed), WalRecord):
                newest = durable
        at = data.find(RECORD_MAGIC, at + 1)
    return newest
