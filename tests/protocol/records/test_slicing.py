"""Slicing a stored batch gives the same records as decoding it."""

from itertools import chain
from random import Random

import pytest

from streambus_protocol import (
    BATCH_HEADER_BYTES,
    BatchSlicer,
    Codec,
    check_batch,
    decode_columns,
    encode_batch,
    kafka,
)
from streambus_protocol.errors import BatchError
from streambus_protocol.kafka._batches import build_record_batch
from tests.protocol.records.test_filter import batch_of, rows

VALUES = [b"x" * size for size in (*range(50, 70), *range(8_175, 8_195), 0, 1_100_000)]


@pytest.mark.parametrize("codec", range(5))
def test_slices_keep_their_offsets_and_values(codec):
    batch = kafka.encode_record_batch(VALUES, base_timestamp_ms=5, codec=codec)
    slicer, last = BatchSlicer(kafka.wrap_record_batch(batch)), len(VALUES) - 1
    for index in range(1, last):
        stored = slicer.select([range(1), range(index, index + 2)])
        for found in (
            decode_columns(stored),
            *kafka.iterate_records(kafka.unwrap_record_batch(stored)),
        ):
            assert list(found.offsets) == [0, index, index + 1]
            assert found.values == [VALUES[each] for each in found.offsets]
            assert (found.header.base_timestamp_ms, found.header.last_offset_delta) == (5, last)


@pytest.mark.parametrize("section", [b"\x02a", b"\x02a\x02bc", b"\x02a\x80", b"\xfe" * 20])
def test_wrong_record_lengths_are_refused(section):
    batch = kafka.encode_record_batch([b"a", b"b"], base_timestamp_ms=0)
    stored = kafka.wrap_record_batch(
        build_record_batch(kafka.read_record_batch_header(batch), section)
    )
    with pytest.raises(BatchError):
        BatchSlicer(stored)


@pytest.mark.parametrize("is_kafka", [False, True])
@pytest.mark.parametrize("codec", Codec)
def test_slices_keep_every_column_for_both_kinds_of_clients(codec, is_kafka):
    random = Random(int(codec))
    for _ in range(100):
        batch = batch_of(random, codec)
        if is_kafka:
            batch = kafka.wrap_record_batch(kafka.unwrap_record_batch(batch))
        before, slicer = rows(batch), BatchSlicer(batch)
        bounds = sorted(random.sample(range(len(before) + 1), random.randint(2, len(before))))
        runs = list(map(range, bounds[::2], bounds[1::2]))
        sliced = slicer.select(runs)
        assert rows(sliced) == [before[index] for index in chain(*runs)]
        assert rows(kafka.wrap_record_batch(kafka.unwrap_record_batch(sliced))) == rows(sliced)
        assert BatchSlicer(batch, slicer.positions).select(runs) == sliced


def test_damaged_columns_raise_only_batch_errors():
    batch, refused = encode_batch([b"a", b"b"], [b"k", None], base_timestamp_ms=0), 0
    for at in range(BATCH_HEADER_BYTES, len(batch)):
        for byte in range(256):
            try:
                slicer = BatchSlicer(batch[:at] + bytes([byte]) + batch[at + 1 :])
            except BatchError:
                refused += 1
            else:
                assert check_batch(slicer.select([range(1, 2)])).record_count == 1
    assert refused
