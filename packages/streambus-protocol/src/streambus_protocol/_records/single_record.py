"""The fast path for decoding a batch that holds a single record.

A consumer that fetches one record at a time pays the decoder's latency on every record. So the
batch that a single ``send`` creates (docs/formats/batch.md) is read with one struct. All other
batches use the general decoder.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from streambus_protocol._records.header import BATCH_HEADER_BYTES, CHECKSUMMED_FROM, HEADER, MAGIC

_BATCH = struct.Struct(HEADER.format + "3sB")
"""The layout of a batch header and the first column bytes, up to a short value's length byte."""
_VALUE_AT = _BATCH.size
_VALUE_PREFIX = b"\x95\x91\xc4"  # five columns; the first holds one value of up to 255 bytes
_NILS_AFTER_VALUE = b"\xc0\xc0\xc0\xc0"  # no key, times, headers or gaps
_KEY_PREFIX = b"\x91\xc4"
_NILS_AFTER_KEY = b"\xc0\xc0\xc0"


class LoneRecord(NamedTuple):
    """The only record of a batch; it has a value and no headers."""

    offset: int
    timestamp_ms: int
    key: bytes | None
    value: bytes


def read_lone_record(batch: bytes) -> LoneRecord | None:
    """Read a batch of exactly one plain record, its checksum verified.

    Returns:
        The record's offset, timestamp in ms, key and value. None for any other batch, including a
        corrupt one: ``decode_columns`` then handles the same bytes.
    """
    size = len(batch)
    if size < _VALUE_AT:
        return None
    (
        base_offset, _, checksum, length, magic, codec, flags, count, last_delta, columns_length,
        timestamp_ms, _, _, _, _, reserved, prefix, value_bytes,
    ) = _BATCH.unpack_from(batch)  # fmt: skip
    if (
        length != size
        or prefix != _VALUE_PREFIX
        or count != 1
        or codec
        or flags
        or magic != MAGIC
        or last_delta
        or reserved
        or columns_length != size - BATCH_HEADER_BYTES
        or xxh3_64_intdigest(batch[CHECKSUMMED_FROM:]) != checksum
    ):
        return None
    stop = _VALUE_AT + value_bytes
    rest = batch[stop:]
    if rest == _NILS_AFTER_VALUE:
        key = None
    else:
        key_bytes = len(rest) - 6  # minus 2 type bytes, 1 length byte and 3 nil columns
        if (
            key_bytes < 0
            or rest[:2] != _KEY_PREFIX
            or rest[2] != key_bytes
            or rest[-3:] != _NILS_AFTER_KEY
        ):
            return None
        key = rest[3:-3]
    return tuple.__new__(LoneRecord, (base_offset, timestamp_ms, key, batch[_VALUE_AT:stop]))
