"""Messages of magic 0 and 1, as Kafka wrote them until version 0.11: reading only.

::

     0  i64 offset              16  i8  magic (0 or 1)      26  i32 key length, key
     8  i32 length behind here  17  i8  attributes              i32 value length, value
    12  u32 crc                 18  i64 timestamp_ms (magic 1 only)

The checksum is CRC-32 of every byte from 16 on. The value of a compressed message holds further
messages. With magic 1, the inner messages have relative offsets, and the wrapper has the absolute
offset of the last inner message.
"""

from __future__ import annotations

import struct
from zlib import crc32

from streambus_protocol._records.columns import Columns
from streambus_protocol._records.compression import Codec
from streambus_protocol._records.header import NO_PRODUCER_ID, RECORDS_MAX, BatchHeader
from streambus_protocol._tuples import NamedTuple
from streambus_protocol.errors import (
    CorruptBatchError,
    UnsupportedBatchError,
)
from streambus_protocol.kafka._compression import decompress_records, fix_old_lz4_checksum

_START = struct.Struct(">qiIbb")
_TIMESTAMP = struct.Struct(">q")
_LENGTH = struct.Struct(">i")
_LENGTH_FROM = 12
_CHECKSUMMED_FROM = 16
_CODEC_BITS = 7
_APPEND_TIME = 8
_NO_TIMESTAMP = -1


class _Message(NamedTuple):
    offset: int
    timestamp_ms: int
    key: bytes | None
    value: bytes | None


def decode_legacy_messages(data: bytes | memoryview, bytes_max: int, *, verify: bool) -> Columns:
    """Decode consecutive messages, including compressed ones.

    Args:
        data: whole messages.
        bytes_max: the maximum memory that all compressed messages may take together.
        verify: check the checksums.

    Returns:
        All records as one batch; a message of magic 0 has the timestamp -1.

    Raises:
        BatchError: corrupt, too large or unsupported; see its subclasses.
    """
    messages: list[_Message] = []
    for magic, attributes, message in _read_messages(bytes(data), verify=verify):
        codec = attributes & _CODEC_BITS
        if not codec:
            messages.append(message)
            continue
        compressed = message.value or b""
        if codec == Codec.LZ4 and magic == 0 and len(compressed) > _LENGTH.size:
            compressed = fix_old_lz4_checksum(compressed)
        inner = decompress_records(codec, compressed, bytes_max)
        bytes_max -= len(inner)
        messages += _read_inner_messages(inner, magic, attributes, message, verify=verify)
    if not messages:
        raise CorruptBatchError("a compressed message holds no messages")
    return _to_columns(messages, len(data))


def _read_messages(data: bytes, *, verify: bool) -> list[tuple[int, int, _Message]]:
    """Read messages without decompressing them."""
    found: list[tuple[int, int, _Message]] = []
    at = 0
    try:
        while at < len(data):
            offset, length, checksum, magic, attributes = _START.unpack_from(data, at)
            stop = at + _LENGTH_FROM + length
            if magic not in (0, 1):
                raise UnsupportedBatchError(
                    f"unexpected magic {magic} among messages of magic 0 or 1"
                )
            if stop > len(data) or stop < at + _START.size:
                raise CorruptBatchError(f"a message has an invalid length of {length} bytes")
            if verify and crc32(data[at + _CHECKSUMMED_FROM : stop]) != checksum:
                raise CorruptBatchError(f"checksum of the message at {offset} does not match")
            at += _START.size
            timestamp_ms = _NO_TIMESTAMP
            if magic:
                (timestamp_ms,) = _TIMESTAMP.unpack_from(data, at)
                at += _TIMESTAMP.size
            key, at = _read_bytes(data, at, stop)
            value, at = _read_bytes(data, at, stop)
            if at != stop:
                raise CorruptBatchError(
                    f"the message at {offset} does not have its declared length"
                )
            found.append((magic, attributes, _Message(offset, timestamp_ms, key, value)))
    except struct.error:
        raise CorruptBatchError("the message set ends too early") from None
    return found


def _read_bytes(data: bytes, at: int, stop: int) -> tuple[bytes | None, int]:
    (length,) = _LENGTH.unpack_from(data, at)
    at += _LENGTH.size
    if length < 0:
        return None, at
    if length > stop - at:
        raise CorruptBatchError("a key or value is longer than its message")
    return data[at : at + length], at + length


def _read_inner_messages(
    data: bytes, magic: int, attributes: int, outer: _Message, *, verify: bool
) -> list[_Message]:
    """Read the inner messages of a compressed wrapper, with their own offsets and timestamps."""
    inner = _read_messages(data, verify=verify)
    if any(one[1] & _CODEC_BITS for one in inner):
        raise CorruptBatchError("a compressed message must not be nested within a compressed one")
    messages = [message for _, _, message in inner]
    if messages and magic:
        shift = outer.offset - messages[-1].offset
        messages = [message._replace(offset=message.offset + shift) for message in messages]
        if attributes & _APPEND_TIME:
            messages = [message._replace(timestamp_ms=outer.timestamp_ms) for message in messages]
    return messages


def _to_columns(messages: list[_Message], length: int) -> Columns:
    """Turn messages into the columns of one batch."""
    count = len(messages)
    if count > RECORDS_MAX:
        raise CorruptBatchError(f"{count} messages where at most {RECORDS_MAX} are allowed")
    base, times = messages[0].offset, [message.timestamp_ms for message in messages]
    offsets = [message.offset - base for message in messages]
    if any(map(int.__ge__, offsets[:-1], offsets[1:])):
        raise CorruptBatchError("the offsets of old messages do not ascend")
    header = BatchHeader(
        base_offset=base,
        leader_epoch=-1,
        checksum=0,
        length=length,
        magic=0,
        codec=Codec.NONE,
        flags=0,
        record_count=count,
        last_offset_delta=offsets[-1],
        columns_length=0,
        base_timestamp_ms=times[0],
        max_timestamp_ms=max(times),
        producer_id=NO_PRODUCER_ID,
        base_sequence=-1,
        producer_epoch=-1,
        reserved=0,
    )
    keys = [message.key for message in messages]
    deltas = [time - times[0] for time in times]
    return Columns(
        header,
        [message.value for message in messages],
        None if keys.count(None) == count else keys,
        None if deltas.count(0) == count else deltas,
        None,
        None if offsets == list(range(count)) else offsets,
    )
