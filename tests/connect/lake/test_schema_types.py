"""Columns take their types from the schemas with which records were written."""

import io
import json
from datetime import UTC, date, datetime, time
from decimal import Decimal
from typing import Annotated

import fastavro
import msgspec
import pydantic
import pytest

from streambus_client import Json, Topic
from streambus_connect._lake.evolution import FIELDS_MAX, walk
from streambus_connect._lake.schema_types import Avro
from streambus_connect.errors import ConfigError, InvalidRecordError
from tests.connect.lake.lakes import Lake
from tests.connect.lake.readers import column, read

typed = pytest.mark.parametrize("kind", ["parquet", "delta"])
NOON = datetime(2026, 1, 2, 12, 0, 0, 5, UTC)
LOCAL = NOON.replace(tzinfo=None)


def register(admin, subject, text, kind="AVRO", **more):
    body = {"schema": text, "schemaType": kind, **more}
    return admin.schema_registry("POST", f"/subjects/{subject}/versions", body)["id"].to_bytes(5)


def record(title, **fields):
    fields = [{"name": name, "type": kind} for name, kind in fields.items()]
    return {"type": "record", "name": title, "fields": fields}


def logical(kind, name, **more):
    return {"type": kind, "logicalType": name, **more}


def money(precision, scale):
    return logical("bytes", "decimal", precision=precision, scale=scale)


def avro(admin, number, **fields):
    """A payload from each field's type and value."""
    schema, data = record("R", id="int", **{x: y[0] for x, y in fields.items()}), io.BytesIO()
    fastavro.schemaless_writer(data, schema, {"id": number} | {x: y[1] for x, y in fields.items()})
    return register(admin, f"s{number}", json.dumps(schema)) + data.getvalue()


def lakes(folder, admin, **settings):
    for kind in ("parquet", "delta"):
        (folder / kind).mkdir(exist_ok=True)
        yield Lake(folder / kind, kind, admin, **settings)


def test_avro_values_keep_their_types(pipeline, tmp_path):
    """apache/iceberg#14697, confluentinc/kafka-connect-hdfs#511."""
    fields = {  # the type, the value, and what readers get if that differs
        "price": (money(9, 2), Decimal("9.50")),
        "huge": (money(50, 0), Decimal(10**45), str(10**45)),
        "at": (logical("long", "timestamp-micros"), NOON),
        "local": (logical("long", "local-timestamp-micros"), LOCAL),
        "day": (["null", logical("int", "date")], date(1, 1, 1)),
        "clock": (logical("int", "time-millis"), time(1, 2), "01:02:00"),
        "data": ("bytes", b"\0\xff"),
        "unset": (["null", "string"], None),
        "headers": ({"type": "map", "values": "long"}, {"Accept": 1, "accept": 2}),
        "lines": ({"type": "array", "items": record("L", n=money(3, 1))}, [{"n": Decimal(1)}]),
        "named": ({"type": "map", "values": "L"}, {"": {"n": Decimal(2)}}),
        "union": (["long", "string"], "1", '"1"'),
        "empty": (record("E"), {}, "{}"),
        "tree": (record("T", up=["null", "T"]), {"up": {"up": None}}, {"up": '{"up":null}'}),
    }
    payload, expected = avro(pipeline.admin, 1, **fields), {x: y[-1] for x, y in fields.items()}
    for lake in lakes(tmp_path, pipeline.admin):
        for each in ({"id": 0}, payload, payload):
            lake.write(each)
        assert read(lake)[1:] == [{"id": 1} | expected] * 2
        assert len(list(lake.root.glob("t/*.parquet"))) == 3


def test_without_schema_types_new_columns_are_inferred(pipeline, tmp_path):
    at, price = (logical("long", "timestamp-micros"), NOON), (money(9, 2), Decimal("9.50"))
    more = {"data": ("bytes", b"\xff"), "counts": ({"type": "map", "values": "long"}, {"a": 1})}
    for lake in lakes(tmp_path, pipeline.admin):
        lake.write(avro(pipeline.admin, 1, old=at))
    for lake in lakes(tmp_path, pipeline.admin, schema_types=False):
        lake.write(avro(pipeline.admin, 2, old=at, at=at, price=price, **more))
        row = lake.rows()[1]
        assert datetime.fromisoformat(row.pop("at")) == NOON
        assert row == {"id": 2, "old": NOON, "price": "9.50", "data": "/w==", "counts": {"a": 1}}


def test_stored_and_declared_types_precede_an_evolving_schema(pipeline, tmp_path):
    admin, old, new = pipeline.admin, (money(3, 1), Decimal("9.5")), (money(3, 3), Decimal(".125"))
    for lake in lakes(tmp_path, admin, columns={"b": "string"}):
        lake.write({"id": 0, "a": "1.0"})
        lake.write(avro(admin, 1, a=old, b=old, c=old, d=("int", 1), e=("bytes", b"a")))
        lake.write(avro(admin, 2, a=new, b=new, c=new, d=("double", 0.5)))
        with pytest.raises(InvalidRecordError, match="was binary"):
            lake.write(avro(admin, 3, e=("string", "abcd")))
        with pytest.raises(InvalidRecordError, match="no such schema"):
            lake.write(b"\0\0\0\1\1x")
        assert [[row[each] for each in "abcd"] for row in read(lake)[1:]] == [
            ["9.5", "9.5", old[1], 1],
            ["0.125", "0.125", new[1], 0.5],
        ]


def test_protobuf_and_json_schema_values_keep_their_types(pipeline, tmp_path):
    admin, head = pipeline.admin, 'syntax = "proto3"; package p;'
    register(admin, "part", head + "message Part { int64 n = 1; }", "PROTOBUF")
    text = """import "part.proto"; import "google/protobuf/timestamp.proto";
        message First { string id = 1; }
        message Second { int64 id = 1; uint64 big = 2; bytes data = 3; repeated Part parts = 4;
            map<int32, int64> counts = 5; google.protobuf.Timestamp at = 6; Second parent = 7; }"""
    references = [{"name": "part.proto", "subject": "part", "version": 1}]
    message = register(admin, "m", head + text, "PROTOBUF", references=references) + bytes.fromhex(
        "0202 0801 10ffffffffffffffffff01 1a01ff 22020807 2a0408011002 32020801"
    )
    first = {"id": 1, "big": 2**64 - 1, "data": b"\xff", "parts": [{"n": 7}], "counts": {"1": 2}}
    first |= {"at": datetime.fromtimestamp(1, UTC), "parent": None}
    properties = {
        "when": {"anyOf": [{"type": "string", "format": "date-time"}, {"type": "null"}]},
        "price": {"type": ["string", "null"], "format": "decimal"},
        "tags": {"type": "object", "additionalProperties": {"type": "integer"}},
        "any": True,
    }
    schema = {"$ref": "#/$defs/R", "$defs": {"R": {"type": "object", "properties": properties}}}
    second = {"id": 2, "when": NOON, "price": Decimal("9.5"), "tags": {"A": 1, "a": 2}, "any": [1]}
    prefix = register(admin, "j", json.dumps(schema), "JSON")
    for lake in lakes(tmp_path, admin):
        lake.write(message, prefix + json.dumps(second, default=str).encode())
        assert read(lake) == [dict.fromkeys(second) | first, dict.fromkeys(first) | second]


def test_bytes_of_a_hotfix_under_a_widened_schema_stay_binary(pipeline, tmp_path):
    pipeline.admin.create_topic("t", partitions=1)
    for number, (limit, more) in enumerate([(4, []), (8, []), (4, [("note", str, "")])]):
        data = Annotated[bytes, msgspec.Meta(max_length=limit)]
        model = msgspec.defstruct("Blob", [("id", int), ("data", data), *more])
        pipeline.producer.send(Topic("t", value=model), model(number, b"abcd"))
    (lake := Lake(tmp_path, "parquet", pipeline.admin)).write(*pipeline.values("t", 3))
    assert column(lake, "data") == [b"abcd"] * 3


def test_union_of_classes_types_new_columns_and_keeps_stored_ones(pipeline, tmp_path):
    row = {"id": 1, "data": b"abcd", "old": b"abcd", "at": NOON}
    blob = pydantic.create_model("Blob", **{x: (type(y), ...) for x, y in row.items()})
    other = pydantic.create_model("Other", id=(int, ...))
    pipeline.admin.create_topic("t")
    pipeline.producer.send(Topic("t", value=Json(other | blob)), blob(**row))
    more = {"id": 2, "local": LOCAL, "price": Decimal("9.5"), "ratio": float("inf")}
    fields = {"data": "bytes", "old": "bytes", "price": money(3, 1), "ratio": "double"}
    fields["local"] = logical("long", "local-timestamp-micros")
    schema, data = [record("A", id="int"), record("B", id="int", **fields)], io.BytesIO()
    fastavro.schemaless_writer(data, schema, ("B", row | more))
    payload = register(pipeline.admin, "u", json.dumps(schema)) + data.getvalue()
    row["old"] = "abcd"
    for lake in lakes(tmp_path, pipeline.admin):
        lake.write({"id": 0, "old": "x"})
        lake.write(*pipeline.values("t", 1), payload)
        assert read(lake)[1:] == [dict.fromkeys(more) | row, row | more | {"at": None}]


def change(number, day):
    fields = [{"field": "day", "type": "string", "name": "io.debezium.time.IsoDate"}]
    fields = [{"field": "after", "type": "struct", "fields": fields}]
    schema = {"type": "struct", "fields": [*fields, {"field": "op", "type": "string"}]}
    return {"schema": schema, "payload": {"op": "c", "after": {"id": number, "day": day}}}


@typed
def test_only_a_value_with_a_schema_widens_its_column_to_text(tmp_path, kind):
    (lake := Lake(tmp_path, kind, unwrap=True)).write(change(0, "2026-01-02Z"))
    with pytest.raises(InvalidRecordError):
        lake.write({"id": 1, "day": "stray"})
    assert column(lake, "day") == [NOON.date()]
    lake.write(change(1, "infinity"))
    assert column(lake, "day") == ["2026-01-02" + "Z" * (kind == "delta"), "infinity"]


def test_new_key_holds_any_date(tmp_path):
    lake = Lake(tmp_path, "delta", mode="cdc", key=["day"])
    for number, day in enumerate(["2026-01-02", "infinity", "2026-01-02"]):
        lake.write(change(number, day))
    assert column(lake, "id") == [1, 2]


def test_stored_key_never_gets_another_spelling(tmp_path):
    Lake(tmp_path, "delta", unwrap=True).write(change(0, "2026-01-02"))
    for error, columns in ((InvalidRecordError, {}), (ConfigError, {"day": "text"})):
        lake = Lake(tmp_path, "delta", mode="cdc", key=["day"], columns=columns)
        with pytest.raises(error):
            lake.write(change(1, "infinity"))


def test_short_schema_cannot_expand_to_millions_of_columns():
    schema = record("R0", a="int")
    for level in range(30):
        schema = record(f"R{level + 1}", a=schema, **dict.fromkeys("bcd", f"R{level}"))
    translator = Avro([schema])
    assert 100 < len(list(walk(translator.type_of(translator.root)))) < FIELDS_MAX
