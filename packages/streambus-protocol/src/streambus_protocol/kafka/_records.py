"""Converts between the records section of a Kafka batch and five columns.

A record is ``length, attributes, timestamp delta, offset delta, key, value, headers``; all numbers
but the attributes are zigzag varints, and -1 as a length is None. The columns are those of
StreamBus's own batches; all but the values are None if they hold only defaults.

Most numbers take one or two bytes. The loops below decode such numbers inline, and call a function
only for longer ones. This is four times faster than a call for each number.
"""

from __future__ import annotations

from array import array
from itertools import repeat
from typing import TYPE_CHECKING, Any, TypeAlias

from streambus_protocol._tuples import NamedTuple
from streambus_protocol.errors import CorruptBatchError

if TYPE_CHECKING:
    from collections.abc import Sequence

FlatHeaders: TypeAlias = list[str | bytes | None]

_NULL = b"\x01"
_OFFSET_WIDTHS = ((64, 1), (8192, 2), (1 << 20, 3))
"""Pairs of an exclusive upper bound on the offset delta, and its varint width in bytes."""
_CACHED_VARINT_MAX = 1 << 16
_PARSED_HEADERS_MAX = 64
_VARINT_BYTES_MAX = 10


class RecordColumns(NamedTuple):
    """The records of a section, a column for each attribute.

    Attributes:
        values: a record's bytes, or None.
        keys: each record's key, or None. The whole column is None if no record has a key.
        timestamp_deltas: milliseconds after the batch's base timestamp; None if all are 0.
        flat_headers: a record's headers as name, value, name, value ...; None if none has any.
        offset_deltas: ascending, counted from the base offset; None if they are 0, 1, 2 ...
    """

    values: list[bytes | None]
    keys: list[bytes | None] | None
    timestamp_deltas: list[int] | None
    flat_headers: list[FlatHeaders | None] | None
    offset_deltas: list[int] | None


class _VarintCache(dict[int, bytes]):
    """A cache of the encoded varints of small numbers."""

    def __missing__(self, number: int) -> bytes:
        rest = number << 1 if number >= 0 else ~(number << 1)
        encoded = bytearray()
        while rest > 127:
            encoded.append(rest & 127 | 128)
            rest >>= 7
        encoded.append(rest)
        varint = bytes(encoded)
        if 0 <= number < _CACHED_VARINT_MAX:
            self[number] = varint
        return varint


VARINTS = _VarintCache()


def read_zigzag(data: bytes, at: int) -> tuple[int, int]:
    """Read a signed number of up to 64 bits; return it and the position after it.

    Raises:
        IndexError: the data ends within the number.
        CorruptBatchError: the number is too long.
    """
    rest = data[at]
    if rest < 128:
        return rest >> 1 ^ -(rest & 1), at + 1
    rest = 0
    for index in range(_VARINT_BYTES_MAX):
        byte = data[at + index]
        rest |= (byte & 127) << 7 * index
        if byte < 128:
            return rest >> 1 ^ -(rest & 1), at + index + 1
    raise CorruptBatchError("a number in a record is longer than 64 bits")


def decode_records(section: bytes, count: int, last_offset_delta: int) -> RecordColumns:
    """Decode an uncompressed records section.

    Args:
        section: the complete records section.
        count: how many records the batch's header declares.
        last_offset_delta: the header's last offset delta, which shows whether offsets are missing.

    Raises:
        CorruptBatchError: the bytes are not that many records.
    Cost: about 0.5 µs a record.
    """
    if count > len(section):
        raise CorruptBatchError(f"{count} records cannot fit in {len(section)} bytes")
    columns = None
    try:
        if last_offset_delta == count - 1:
            columns = _decode_fast(section, count)
        if columns is None:
            columns = decode_records_slow(section, count)
    except IndexError:
        raise CorruptBatchError("the records of a batch end too early") from None
    return columns


def _decode_fast(data: bytes, count: int) -> RecordColumns | None:
    """Decode records whose offsets have no gaps; None if the fast path does not apply.

    Without gaps the offset deltas are 0, 1, 2 ..., so only their encoded widths are needed.
    Headers that repeat those of an earlier record are copied, not parsed again.
    """
    at = first = 0
    values: list[bytes | None] = []
    keys: list[bytes | None] = []
    deltas: list[int] = []
    headers: dict[int, FlatHeaders] = {}
    parsed: dict[bytes, FlatHeaders] = {}
    for limit, width in _OFFSET_WIDTHS:
        for index in range(first, min(limit, count)):
            size = data[at]
            at += 1
            if size > 127:
                size += (data[at] << 7) - 128
                at += 1
                if size > 16383:
                    size, at = read_raw_varint(data, at - 2)
            stop = at + (size >> 1)
            delta = data[at + 1]  # skip the unused attributes byte
            at += 2
            if delta:
                if delta > 127:
                    delta += (data[at] << 7) - 128
                    at += 1
                    if delta > 16383:
                        delta, at = read_raw_varint(data, at - 2)
                delta = delta >> 1 ^ -(delta & 1)
            deltas.append(delta)
            at += width
            size = data[at]
            at += 1
            if size == 1:
                keys.append(None)
            else:
                if size > 127:
                    size, at = read_raw_varint(data, at - 1)
                if size & 1:
                    return None
                size >>= 1
                keys.append(data[at : at + size])
                at += size
            size = data[at]
            at += 1
            if size > 127:
                size += (data[at] << 7) - 128
                at += 1
                if size > 16383:
                    size, at = read_raw_varint(data, at - 2)
            if size & 1:
                if size != 1:
                    return None
                values.append(None)
            else:
                size >>= 1
                values.append(data[at : at + size])
                at += size
            if not data[at]:
                at += 1
            elif (encoded := data[at:stop]) in parsed:
                headers[index], at = parsed[encoded].copy(), stop
            else:
                headers[index], at = read_headers(data, at)
                if len(parsed) < _PARSED_HEADERS_MAX:
                    parsed[encoded] = headers[index]
            if at != stop:
                return None
        first = min(limit, count)
    if at != len(data):
        return None
    return _columns(values, keys, deltas, headers, None)


def decode_records_slow(data: bytes, count: int) -> RecordColumns:
    """Decode records field by field. This slow path reports the exact fault in invalid data."""
    at = 0
    values: list[bytes | None] = []
    keys: list[bytes | None] = []
    deltas: list[int] = []
    offsets: list[int] = []
    headers: dict[int, FlatHeaders] = {}
    for index in range(count):
        size, at = read_zigzag(data, at)
        stop = at + size
        delta, at = read_zigzag(data, at + 1)
        offset, at = read_zigzag(data, at)
        key, at = _read_bytes(data, at)
        value, at = _read_bytes(data, at)
        if data[at]:
            headers[index], at = read_headers(data, at)
        else:
            at += 1
        if at != stop or at > len(data):
            raise CorruptBatchError(f"record {index} does not have its declared length")
        if offset < 0 or (offsets and offset <= offsets[-1]):
            raise CorruptBatchError(f"the offset of record {index} does not ascend")
        values.append(value)
        keys.append(key)
        deltas.append(delta)
        offsets.append(offset)
    if at != len(data):
        raise CorruptBatchError(f"{len(data) - at} unexpected bytes after the last record")
    return _columns(values, keys, deltas, headers, offsets)


def _columns(
    values: list[bytes | None],
    keys: list[bytes | None],
    deltas: list[int],
    headers: dict[int, FlatHeaders],
    offsets: list[int] | None,
) -> RecordColumns:
    """Omit the columns that hold only defaults."""
    count = len(values)
    return RecordColumns(
        values,
        None if keys.count(None) == count else keys,
        None if deltas.count(0) == count else deltas,
        list(map(headers.get, range(count))) if headers else None,
        None if offsets is None or offsets == list(range(count)) else offsets,
    )


def record_positions(data: bytes, count: int) -> Sequence[int]:
    """Find the start of each record of an uncompressed section, and the end of the last.

    Raises:
        CorruptBatchError: the lengths of that many records do not add up to the section.
    """
    at, positions = 0, [0]
    try:
        for _ in range(count):
            size = data[at]
            if size < 128:
                at += 1 + (size >> 1)
            elif (high := data[at + 1]) < 128:
                at += (size >> 1) + high * 64 - 62  # two bytes, without the continuation bit
            else:
                size, at = read_raw_varint(data, at)
                at += size >> 1
            positions.append(at)
    except IndexError:
        raise CorruptBatchError("the records of a batch end too early") from None
    if at != len(data):
        raise CorruptBatchError("the last record does not end with its batch")
    return array("I", positions)


def read_raw_varint(data: bytes, at: int) -> tuple[int, int]:
    """Read a varint without zigzag decoding."""
    number, at = read_zigzag(data, at)
    return (number << 1 if number >= 0 else ~(number << 1)), at


def _read_bytes(data: bytes, at: int) -> tuple[bytes | None, int]:
    size, at = read_zigzag(data, at)
    if size < 0:
        if size != -1:
            raise CorruptBatchError(f"a record has an invalid field length of {size}")
        return None, at
    if size > len(data) - at:
        raise IndexError
    return data[at : at + size], at + size


def read_headers(data: bytes, at: int) -> tuple[FlatHeaders, int]:
    """Read a record's headers; a name that is not UTF-8 is repaired as Kafka's own clients do."""
    count, at = read_zigzag(data, at)
    if not 0 <= count <= len(data) - at:
        raise CorruptBatchError(f"a record has an invalid header count of {count}")
    flat: FlatHeaders = []
    for _ in range(count):
        name, at = _read_bytes(data, at)
        if name is None:
            raise CorruptBatchError("a header has no name")
        value, at = _read_bytes(data, at)
        flat += (name.decode("utf-8", "replace"), value)
    return flat, at


def encode_records(
    values: Sequence[bytes | None],
    keys: Sequence[bytes | None] | None = None,
    timestamp_deltas: Sequence[int] | None = None,
    flat_headers: Sequence[FlatHeaders | None] | None = None,
    offset_deltas: Sequence[int] | None = None,
) -> bytes:
    """Encode columns as an uncompressed records section.

    The columns are not validated: the caller must ensure equal lengths and correct types.
    Cost: about 0.2 µs a record with nothing but values, 0.6 µs otherwise.
    """
    if all(column is None for column in (keys, timestamp_deltas, flat_headers, offset_deltas)):
        return _encode_values(values)
    parts: list[bytes] = []
    varints = VARINTS
    count = len(values)
    rows: Any = zip(
        values,
        repeat(None) if keys is None else keys,
        repeat(0) if timestamp_deltas is None else timestamp_deltas,
        repeat(None) if flat_headers is None else flat_headers,
        range(count) if offset_deltas is None else offset_deltas,
        strict=False,
    )
    for value, key, delta, flat, offset in rows:
        head = b"\0" + varints[delta] + varints[offset]
        head += _NULL if key is None else varints[len(key)] + key
        tail = _encode_headers(flat) if flat else b"\0"
        if value is None:
            parts += (varints[len(head) + len(tail) + 1], head, _NULL, tail)
        else:
            size = len(value)
            head += varints[size]
            parts += (varints[len(head) + size + len(tail)], head, value, tail)
    return b"".join(parts)


def _encode_values(values: Sequence[bytes | None]) -> bytes:
    """Encode records that have only values: no keys, headers or timestamp deltas.

    All bytes before and after the offset are the same for values of the same length.
    """
    varints = VARINTS
    parts: list[bytes] = []
    first = 0
    for limit, width in _OFFSET_WIDTHS:
        heads: dict[int, tuple[bytes, bytes]] = {}
        for offset in range(first, min(limit, len(values))):
            value = values[offset]
            size = -1 if value is None else len(value)
            found = heads.get(size)
            if found is None:
                before_value = _NULL + varints[size]
                length = 2 + width + len(before_value) + max(size, 0) + 1
                found = heads[size] = (varints[length] + b"\0\0", before_value)
            parts += (found[0], varints[offset], found[1], value or b"", b"\0")
        first = min(limit, len(values))
    return b"".join(parts)


def _encode_headers(flat: FlatHeaders) -> bytes:
    parts = [VARINTS[len(flat) // 2]]
    for part in flat:
        if part is None:
            parts.append(_NULL)
        else:
            data = part.encode() if isinstance(part, str) else part
            parts += (VARINTS[len(data)], data)
    return b"".join(parts)
