"""Checks the records of a produced batch without copying a key or a value.

Records of equal size usually have their length fields at the same positions. A run of such records
is validated in bulk, with strided slices that each select the same byte of every record. Other
records are validated one by one. Headers identical to the previous record's are not parsed again.
The optional accelerator, ``_speedups.c``, replaces both methods where it is installed.
"""

from __future__ import annotations

from functools import cache

from streambus_protocol._accelerator import accelerated_check
from streambus_protocol.errors import CorruptBatchError
from streambus_protocol.kafka._records import decode_records_slow, read_headers, read_zigzag

_RUN_MIN = 24
"""The minimum number of consecutive same-size records for which bulk validation is faster."""
_RUN_MAX = 512
"""Maximum records per bulk check, which limits the wasted work if their layouts differ."""
_OFFSETS_MAX = 1 << 14
"""Bulk validation of same-size records applies only to this many leading records of a batch."""
_HIGH_BIT = bytes(byte & 128 for byte in range(256))
_LOW_BITS = bytes(byte & 127 for byte in range(256))
_BYTES = bytes(range(256))
_SECOND_BYTE = [byte * 128 - 128 for byte in range(256)]
"""The amount that a varint's second byte adds to its first, less that one's continuation bit."""
_DELTA_SENTINEL = -(1 << 70)
_OUT_OF_BOUNDS = 1 << 40
_STEPS = [_OUT_OF_BOUNDS] * (1 << 15)
"""Maps a length varint to the distance from its last byte to the next field.

The entry is `_OUT_OF_BOUNDS` if the varint is negative or longer than two bytes.
"""
_STEPS[: 1 << 14 : 2] = range(1, 1 + (1 << 13))
_STEPS[1] = 1  # None


def check_records(data: bytes, count: int, start: int = 0) -> int:
    """Check that ``data[start:]`` holds ``count`` records at the offset deltas 0, 1, 2 ...

    Returns:
        Their largest timestamp delta.

    Raises:
        CorruptBatchError: the records, their count or their offsets are invalid.
    Cost: about half as much as ``decode_records``, and far less for records of one size.
    """
    try:
        largest = (accelerated_check or _check_fast)(data, count, start)
        if largest is not None:
            return largest
    except IndexError, CorruptBatchError:
        pass  # the slow decoder below reports the exact error
    try:
        columns = decode_records_slow(data[start:], count)
    except IndexError:
        raise CorruptBatchError("the records of a batch end too early") from None
    if columns.offset_deltas:
        raise CorruptBatchError("the offsets of a produced batch have gaps")
    return max(columns.timestamp_deltas or (0,))


def _check_fast(data: bytes, count: int, at: int = 0) -> int | None:
    """Check each record's length fields in turn, and return the largest timestamp delta.

    On None or an error, the caller falls back to ``decode_records_slow``.
    """
    done = 0
    largest, previous = _DELTA_SENTINEL, -1  # counted: the latest delta, as a zigzag number
    headers = b"\0"  # the latest valid headers, with their count
    while count - done >= _RUN_MIN and (run := _check_uniform_run(data, at, done, count)):
        at, done, delta = run
        largest = max(largest, delta)
    for offset in range(2 * done, 2 * count, 2):  # as zigzag numbers
        size = data[at]
        if size > 127:
            at += 1
            if (second := data[at]) > 127:
                at, delta = _skip_long_record(data, at - 1, offset)
                largest = max(largest, delta)
                continue
            size += _SECOND_BYTE[second]
        stop = at + _STEPS[size]
        at += 3
        delta = data[at - 1]
        if delta > 127:
            if data[at] > 127:
                delta, at = read_zigzag(data, at - 1)
                delta = 2 * delta if delta >= 0 else ~(2 * delta)
            else:
                delta += _SECOND_BYTE[data[at]]
                at += 1
        if delta != previous:
            previous, delta = delta, delta >> 1 ^ -(delta & 1)
            largest = delta if delta > largest else largest  # faster than a call of max
        size = data[at]
        if size > 127:
            at += 1
            size += _SECOND_BYTE[data[at]]
            if size > 16383:  # three bytes hold every offset up to `RECORDS_MAX`
                at += 1
                size += data[at] * 16384 - 16384
        if size != offset:
            return None
        at += 1
        size = data[at]
        if size > 127:
            at += 1
            size += _SECOND_BYTE[data[at]]
        at += _STEPS[size]
        size = data[at]
        if size > 127:
            at += 1
            size += _SECOND_BYTE[data[at]]
        at += _STEPS[size]
        if (data[at] or at + 1 != stop) and data[at:stop] != headers:
            if _skip_headers(data, at) != stop:
                return None
            headers = data[at:stop]
        at = stop
    return largest if at == len(data) else None


def _skip_headers(data: bytes, at: int) -> int:
    """Walk over a record's headers; return the position after them. Raises as `read_headers`."""
    start, left = at, data[at]
    at += 1
    while left:
        size = data[at]
        if (left | size) & 129:  # negative, or 64 and more
            return read_headers(data, start)[1]
        at += 1 + (size >> 1)
        size = data[at]
        if size > 127:
            at += 1
            size += _SECOND_BYTE[data[at]]
        at += _STEPS[size]
        left -= 2
    return at


def _skip_long_record(data: bytes, at: int, offset: int) -> tuple[int, int]:
    """Walk over a record of 8 KiB or more; return the position after it, and its timestamp delta.

    The position is `_OUT_OF_BOUNDS` unless the record is valid, and has this zigzag offset.
    """
    size, at = read_zigzag(data, at)
    stop = at + size
    delta, at = read_zigzag(data, at + 1)
    found, at = read_zigzag(data, at)
    for _ in ("key", "value"):
        size, at = read_zigzag(data, at)
        if size < -1:
            return _OUT_OF_BOUNDS, delta
        at += max(size, 0)
    at = read_headers(data, at)[1]
    return at if at == stop and 2 * found == offset else _OUT_OF_BOUNDS, delta


def _check_uniform_run(data: bytes, at: int, done: int, count: int) -> tuple[int, int, int] | None:
    """Validate in bulk the consecutive records that have the layout of the record at ``at``.

    ``done`` is the number of records that have already been checked.

    Returns:
        The position after them, the total number checked, and their largest timestamp delta.
        None if no run begins here.
    """
    size, attributes = read_zigzag(data, at)
    stride = attributes + size - at
    if size < 0 or not data.startswith(data[at:attributes], at + (_RUN_MIN - 1) * stride):
        return None
    offset_at = read_zigzag(data, attributes + 1)[1]
    key_at = read_zigzag(data, offset_at)[1]
    key_size, key = read_zigzag(data, key_at)
    value_at = key + max(key_size, 0)
    value_size, value = read_zigzag(data, value_at)
    last = value + max(value_size, 0)  # the number of headers
    if min(key_size, value_size) < -1 or last != at + stride - 1 or data[last]:
        return None
    offsets_max = min(count, _OFFSETS_MAX, 128 ** (key_at - offset_at) // 2)
    length = min(_RUN_MAX, offsets_max - done, (len(data) - at) // stride)
    if length < _RUN_MIN:
        return None
    stop = at + length * stride
    lengths = (*range(at, attributes), *range(key_at, key), *range(value_at, value), last)
    columns = [data[pos:stop:stride] for pos in lengths]
    deltas = range(attributes + 1, key_at)  # their values vary, their widths may not
    columns += (data[pos:stop:stride].translate(_HIGH_BIT) for pos in deltas)
    length -= max(len(column.lstrip(column[:1])) for column in columns)
    stop = at + length * stride
    if length < _RUN_MIN or any(
        data[pos:stop:stride].translate(_LOW_BITS) != _offset_digits(digit)[done : done + length]
        for digit, pos in enumerate(range(offset_at, key_at))
    ):
        return None
    return stop, done + length, _largest_delta(data, range(attributes + 1, offset_at), stop, stride)


def _largest_delta(data: bytes, first: range, stop: int, stride: int) -> int:
    """Return a run's largest timestamp delta; ``first`` is the byte range of its first delta."""
    if len(first) == 1:
        column = data[first.start : stop : stride]
        above_last = column.translate(None, _BYTES[: column[-1] + 1])  # mostly empty
        varint = bytes([max(above_last, default=column[-1])])
    else:
        digits = (data[pos:stop:stride] for pos in reversed(first))
        varint = bytes(max(zip(*digits, strict=True)))[::-1]
    farthest = read_zigzag(varint, 0)[0]
    if farthest >= 0:
        return farthest
    return max(read_zigzag(data, pos)[0] for pos in range(first.start, stop, stride))


@cache
def _offset_digits(digit: int) -> bytes:
    """Return byte number ``digit`` of each offset delta's varint, without the continuation bit."""
    return bytes(2 * offset >> 7 * digit & 127 for offset in range(_OFFSETS_MAX))
