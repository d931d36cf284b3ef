"""Slicing a stored Kafka batch gives the same records as decoding it."""

import pytest

from streambus_protocol import decode_columns, encode_batch, kafka
from streambus_protocol.errors import BatchError
from streambus_protocol.kafka._batches import build_record_batch

VALUES = [b"x" * size for size in (*range(50, 70), *range(8_175, 8_195), 0, 1_100_000)]


@pytest.mark.parametrize("codec", range(5))
def test_slices_keep_their_offsets_and_values(codec):
    batch = kafka.encode_record_batch(VALUES, base_timestamp_ms=5, codec=codec)
    slicer, last = kafka.RecordSlicer(kafka.wrap_record_batch(batch)), len(VALUES) - 1
    for index in range(1, last):
        stored = slicer.select([slice(0, 1), slice(index, index + 2)])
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
        kafka.RecordSlicer(stored)


def test_a_native_batch_is_refused():
    with pytest.raises(BatchError, match="Kafka's format"):
        kafka.RecordSlicer(encode_batch([b"a"], base_timestamp_ms=0))
