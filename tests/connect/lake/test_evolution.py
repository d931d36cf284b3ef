"""Readers get the written values from old and new files together."""

from datetime import UTC, datetime
from decimal import Decimal

import pytest

from streambus_connect.errors import InvalidRecordError
from tests.connect.lake.lakes import Lake
from tests.connect.lake.readers import column, read

typed = pytest.mark.parametrize("kind", ["parquet", "delta"])


def test_recipes_combine_widened_files_across_date_folders(tmp_path):
    lake = Lake(tmp_path, "parquet", date_folders="%Y")
    old = {"id": 0, "a": 1, "b": 1, "c": [], "d": [{"x": 1}]}
    new = {"id": 1, "a": 0.5, "b": 2**64, "c": [[True]], "d": [{"x": 0.5}], "e": "x"}
    lake.write(old, times_ms=[10**12])
    lake.write(new)
    assert read(lake) == [old | {"e": None}, new]


def test_stored_list_never_becomes_text_and_the_remedy_adds_a_column(tmp_path):
    lake, line = Lake(tmp_path, "parquet"), {"id": 1, "shape": {"at": [[1.5], [2.5]]}}
    lake.write({"id": 0, "shape": {"at": [1.5]}})
    with pytest.raises(InvalidRecordError, match=r"'shape\.at' .* declare it as \"json\""):
        lake.write(line)
    for each in [Lake(tmp_path, "parquet", columns={"shape.at": "json"})] * 2 + [lake]:
        each.write(line)
    first, *later = column(lake, "shape")
    assert first == {"at": [1.5], "at_2": None}
    assert later == [{"at": None, "at_2": "[[1.5],[2.5]]"}] * 3


def test_empty_objects_after_stored_empty_lists_continue_in_a_new_column(tmp_path):
    lake = Lake(tmp_path, "parquet")
    for number, items in enumerate([[], [{"note": None}], [{"note": 1}]]):
        lake.write({"id": number, "carts": [{"items": items}]})
    assert column(lake, "carts") == [
        [{"items": [], "items_2": None}],
        [{"items": None, "items_2": '[{"note":null}]'}],
        [{"items": None, "items_2": '[{"note":1}]'}],
    ]


def test_stored_empty_lists_keep_their_dimensions(tmp_path):
    (lake := Lake(tmp_path, "parquet")).write({"id": 0, "at": [[]]})
    with pytest.raises(InvalidRecordError, match='declare it as "json"'):
        lake.write({"id": 1, "at": [1.5]})
    lake.write({"id": 1, "at": [[1.5]]})
    assert column(lake, "at") == [[[]], [[1.5]]]


@pytest.mark.parametrize(
    ("value", "declared", "expected"),
    [
        (1000, "timestamp(ms)", datetime.fromtimestamp(1, UTC)),
        ("AP8=", "binary", b"\0\xff"),
        ("9.50", "decimal(5,2)", Decimal("9.5")),
        (9, "decimal(5,2)", Decimal(9)),
        (2**60, "double", 2.0**60),
    ],
)
def test_declared_type_does_not_reinterpret_older_files(tmp_path, value, declared, expected):
    Lake(tmp_path, "parquet").write({"id": 0, "a": value})
    (lake := Lake(tmp_path, "parquet", columns={"a": declared})).write({"id": 1, "a": value})
    assert [(x["a"], x["a_2"]) for x in read(lake)] == [(value, None), (None, expected)]


@typed
@pytest.mark.parametrize("declared", ["text", "json"])
def test_stored_strings_get_no_quotes(tmp_path, kind, declared):
    Lake(tmp_path, kind).write({"id": 0, "a": "ok"})
    lake = Lake(tmp_path, kind, columns={"a": declared})
    lake.write({"id": 1, "a": 404})
    lake.write({"id": 2, "a": "ok"}, {"id": 3, "a": {"b": True}})
    assert column(lake, "a") == ["ok", "404", "ok", '{"b":true}']
    assert len(list(lake.root.glob("t/*.parquet"))) == 3


@typed
def test_paths_declare_nested_fields_and_names_with_dots(tmp_path, kind):
    Lake(tmp_path, kind).write({"id": 0, "repo": {"at": 1}})
    columns = {"repo.at": "text", "items.price": "decimal(5,2)", "a.b": "double", "no.such": "long"}
    lake = Lake(tmp_path, kind, columns=columns)
    lake.write({"id": 1, "repo": {"at": "today"}, "items": [{"price": "9.50"}], "a.b": "Infinity"})
    assert [list(each.values()) for each in read(lake)] == [
        [0, {"at": "1"}, None, None],
        [1, {"at": "today"}, [{"price": Decimal("9.5")}], float("inf")],
    ]


@typed
def test_timestamp_with_a_unit_takes_numbers_and_cuts_nanoseconds(tmp_path, kind):
    row = {"s": 1.000002, "ms": "1000.002", "us": 1_000_002, "ns": 1_000_002_999}
    lake = Lake(tmp_path, kind, columns={unit: f"timestamp({unit})" for unit in row})
    lake.write(row | {"id": 0})
    lake.write(dict.fromkeys(row, "1970-01-01T01:00:01.000002999+01:00") | {"id": 0})
    assert read(lake) == [dict.fromkeys(row, datetime(1970, 1, 1, 0, 0, 1, 2, UTC)) | {"id": 0}] * 2
    with pytest.raises(InvalidRecordError) as caught:
        lake.write({"s": 1_700_000_000_000}, {"s": True}, b'{"s":1e999999999}', {"s": "soon"})
    assert len(caught.value.records) == 4


def test_fraction_does_not_make_readers_round_the_integers_of_a_list(tmp_path):
    (lake := Lake(tmp_path, "parquet")).write({"a": [2**53 + 1]})
    with pytest.raises(InvalidRecordError, match="would round"):
        lake.write({"a": [0.5]})
