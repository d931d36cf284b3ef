"""No shape of record makes a write's memory grow with rows times columns."""

import json

import pyarrow as pa
import pytest

from streambus_connect._delta.merge import limit_values
from streambus_connect._lake.sink import chunks_of
from streambus_connect.errors import InvalidRecordError
from tests.connect.lake.lakes import Lake, batch, ids

WIDE = {f"f{each}": each for each in range(1000)}


@pytest.mark.parametrize(
    "values",
    [
        [{f"sku{each}": {"n": 1}} for each in range(300)],
        [[{f"sku{each}": 1} for each in range(300)]],
        [{f"x{each % 30}": {f"y{each}": 1}} for each in range(600)],
        [dict.fromkeys("abcdef", WIDE)],
    ],
)
def test_new_field_whose_names_are_data_holds_json(tmp_path, values):
    (lake := Lake(tmp_path, "parquet")).write(*({"cart": each} for each in values))
    assert [json.loads(each["cart"]) for each in lake.rows()] == values


def test_sparse_rows_of_a_wide_struct_are_split_or_refused_before_they_are_built(tmp_path):
    (lake := Lake(tmp_path, "parquet")).write({"a": WIDE, "b": [{"c": WIDE}]})
    assert lake.rows()[0]["a"] == WIDE
    before = pa.total_allocated_bytes()
    for values in (ids(30_000), [{"b": [{}] * 30_000}]):
        with pytest.raises(InvalidRecordError, match="cells") as caught:
            lake.write(*values)
        assert not caught.value.records  # so the runtime splits the write
        assert pa.total_allocated_bytes() - before < 150 * 2**20
        del caught


def test_large_records_are_decoded_a_few_at_a_time():
    batches = [batch([{"a": [0] * 100_000}] * 24)]
    chunks = [[at for each in chunk for at in each.offsets] for chunk in chunks_of(batches)]
    assert [at for each in chunks for at in each] == list(range(24))
    assert max(map(len, chunks)) <= 6
    with pytest.raises(InvalidRecordError, match="too many values"):
        limit_values(batches)


def test_wide_object_whose_fields_are_mostly_null_stays_a_struct(tmp_path):
    names = [f"question_{each}" for each in range(300)]
    values = [dict.fromkeys(names) | {each: 1} for each in names]
    (lake := Lake(tmp_path, "parquet")).write(*({"answers": each} for each in values))
    assert [each["answers"] for each in lake.rows()] == values
