"""Decodes a small batch into one tuple per record.

Live traffic over many partitions has only a few records per batch. Validating such a batch column
by column, and then zipping the columns, costs far more than unpacking it. So this decoder validates
and builds the records in one pass. It accepts no batch that `decode_columns` rejects.
"""

from __future__ import annotations

from typing import Any, TypeVar

import msgpack
from xxhash import xxh3_64_intdigest

from streambus_protocol._records.columns import DELTA_MAX, DELTA_MIN, FLAT_HEADERS_MAX
from streambus_protocol._records.compression import decompress
from streambus_protocol._records.header import (
    BATCH_HEADER_BYTES,
    CHECKSUMMED_FROM,
    LOG_APPEND_TIME,
    MAGIC,
    BatchHeader,
)
from streambus_protocol._wire.budget import SMALL_BYTES
from streambus_protocol.errors import BatchError

Row = TypeVar("Row", bound=tuple[Any, ...])

_ROWS_MAX = 48
"""Larger batches are decoded faster as columns."""
_NILS, _ZEROS = (None,) * _ROWS_MAX, (0,) * _ROWS_MAX
_new_tuple = tuple.__new__


def decode_rows(
    header: BatchHeader,
    data: bytes | memoryview,
    start: int,
    row_type: type[Row],
    topic: str,
    partition: int,
) -> list[Row] | None:
    """Verify a small batch's checksum, and decode its records.

    Args:
        header: the result of ``read_batch_header(data, start)``.
        data: bytes that contain the batch.
        start: the batch's position in ``data``.
        row_type: a tuple type for topic, partition, offset, timestamp, key, value and headers.
        topic: the first field of each row.
        partition: the second field of each row.

    Returns:
        None if the batch is large, corrupt, in Kafka's format, or has offset gaps or log append
        time. ``decode_columns`` then handles the same bytes.
    """
    (
        base_offset, _, checksum, length, magic, codec, flags, count, last_delta, columns_length,
        base_ms,
    ) = header[:11]  # fmt: skip
    stop = start + length
    if (
        count > _ROWS_MAX
        or columns_length > SMALL_BYTES
        or magic != MAGIC
        or flags & LOG_APPEND_TIME
        or last_delta != count - 1
        or xxh3_64_intdigest(data[start + CHECKSUMMED_FROM : stop]) != checksum
    ):
        return None
    payload: Any = data[start + BATCH_HEADER_BYTES : stop]
    try:
        if codec or len(payload) != columns_length:
            payload = decompress(codec, payload, columns_length)
        values, keys, deltas, headers, offset_deltas = msgpack.unpackb(
            payload, use_list=False, max_array_len=FLAT_HEADERS_MAX, max_map_len=0, max_ext_len=0
        )
        if (
            offset_deltas is not None
            or type(values) is not tuple
            or len(values) != count
            or (keys is not None and (type(keys) is not tuple or len(keys) != count))
            or (deltas is not None and (type(deltas) is not tuple or len(deltas) != count))
            or not (headers is None or (type(headers) is tuple and len(headers) == count))
        ):
            return None
        keys, deltas, headers = keys or _NILS, deltas or _ZEROS, headers or _NILS
        rows = []
        index, previous = 0, None
        pairs: tuple[Any, ...] = ()
        for value in values:
            key, delta, flat = keys[index], deltas[index], headers[index]
            if (
                (type(value) is not bytes and value is not None)
                or (key is not None and type(key) is not bytes)
                or type(delta) is not int
                or (delta and (delta < DELTA_MIN or delta > DELTA_MAX))
            ):
                return None
            if flat != previous:  # consecutive records with equal headers share them
                previous, pairs = flat, _header_pairs(flat)
            row = topic, partition, base_offset + index, base_ms + delta, key, value, pairs
            rows.append(_new_tuple(row_type, row))
            index += 1  # noqa: SIM113 - `enumerate` costs more for a few records
    except BatchError, TypeError, ValueError, MemoryError, msgpack.UnpackException:
        return None
    return rows


def _header_pairs(flat: Any) -> tuple[Any, ...]:
    """Convert alternating names and values to pairs; raise TypeError or ValueError if invalid."""
    if flat is None:
        return ()
    if type(flat) is not tuple:
        raise TypeError
    pairs = []
    index = 0
    while index < len(flat):
        name, value = pair = flat[index : index + 2]
        if type(name) is not str or (type(value) is not bytes and value is not None):
            raise TypeError
        pairs.append(pair)
        index += 2
    return tuple(pairs)
