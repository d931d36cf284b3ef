"""The row decoder agrees with the column decoder, on valid and on invalid batches."""

import itertools

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from xxhash import xxh3_64_intdigest

from streambus_protocol import (
    BATCH_HEADER_BYTES,
    Codec,
    decode_columns,
    decode_rows,
    encode_batch,
    flatten_headers,
    read_batch_header,
    set_append_time,
    thin_batch,
)
from streambus_protocol._records.header import CHECKSUMMED_HEADER, PREFIX
from streambus_protocol.errors import BatchError

BYTES = st.none() | st.binary(max_size=5) | st.just(bytes(200))
HEADERS = st.none() | st.lists(st.tuples(st.text(max_size=2), BYTES), max_size=3).map(
    flatten_headers
)
ODD_VALUES = [
    None, True, False, 0, 0.0, 2**62, 2**62 + 1, -(2**62) - 1, "", "ab", b"", b"ab", b"abcde", {},
    [], [None], ["a"], ["a", None], ["a", "b"], [b"a", b"b"], ["a", b"", "b"], ["a", b""] * 1001,
    msgpack.ExtType(1, b""), msgpack.Timestamp(1),
]  # fmt: skip


def as_rows(batch):
    data = b"before" + batch + b"after"
    return decode_rows(read_batch_header(data, 6), data, 6, tuple, "t", 3)


def as_columns(batch):
    try:
        columns = decode_columns(batch)
    except BatchError:
        return None
    keys = columns.keys or [None] * len(columns.values)
    rows = zip(columns.offsets, columns.timestamps_ms, keys, columns.values, strict=True)
    return [("t", 3, *row, columns.headers(index)) for index, row in enumerate(rows)]


def forge(columns, **fields):
    """A batch of two records with a valid checksum, whatever it contains."""
    payload = msgpack.packb(columns)
    sizes = {"length": BATCH_HEADER_BYTES + len(payload), "columns_length": len(payload)}
    header = read_batch_header(encode_batch([b"", b""], base_timestamp_ms=5))
    body = CHECKSUMMED_HEADER.pack(*header._replace(**sizes | fields)[3:]) + payload
    return PREFIX.pack(7, 0, xxh3_64_intdigest(body)) + body


@settings(deadline=None)
@given(
    st.lists(st.tuples(BYTES, BYTES, st.integers(-999, 999), HEADERS), min_size=1, max_size=6),
    st.sampled_from(Codec),
)
def test_rows_equal_columns(records, codec):
    values, keys, deltas, headers = zip(*records, strict=True)
    batch = encode_batch(
        values, keys, base_timestamp_ms=5000, timestamp_deltas=deltas, flat_headers=headers,
        codec=codec, base_offset=40,
    )  # fmt: skip
    assert as_rows(batch) == as_columns(batch) is not None


def test_both_decoders_reject_the_same_columns():
    for odd, index in itertools.product(ODD_VALUES, range(5)):
        assert as_rows(forge(odd)) is None
        columns = [[b"v", b"w"], [b"k", None], [0, 1], [["a", b""], None], None]
        first = (columns[index] or [1])[0]
        for column in (odd, [first], [first, odd], [odd, odd], [first] * 3):
            batch = forge([*columns[:index], column, *columns[index + 1 :]])
            assert as_rows(batch) == as_columns(batch), (index, column)


@pytest.mark.parametrize("fields", [{"columns_length": 3}, {"codec": 4}, {"last_offset_delta": 2}])
def test_header_must_match_the_columns(fields):
    assert as_rows(forge([[b"v", b"w"], None, None, None, None], **fields)) is None


def test_other_batches_are_left_to_the_column_decoder():
    batch = encode_batch([b"first", b"second"], base_timestamp_ms=5)
    assert as_rows(batch.replace(b"first", b"First")) is None
    assert as_rows(set_append_time(batch, 9)) is None
    assert as_rows(thin_batch(decode_columns(batch), [False, True])) is None
    assert as_rows(encode_batch([b""] * 1000, base_timestamp_ms=5)) is None
