"""JSON is encoded so that the formats' own libraries read it back unchanged."""

import io
import json

import fastavro
import pytest

from streambus_broker.http.console.render import render_json
from streambus_broker.schemas.formats import Source, format_of
from streambus_client import Record, RecordColumns
from streambus_client._cli._json_records import Json, record_as_json
from streambus_client._cli._record_writer import JsonOutput

MONEY = {"type": "bytes", "logicalType": "decimal", "precision": 22, "scale": 2}
TIME = {"type": "long", "logicalType": "timestamp-millis"}
ITEM = {
    "type": "record",
    "name": "Item",
    "fields": [
        {"name": "id", "type": "int"},
        {"name": "price", "type": MONEY, "default": "\u0001"},
        {"name": "next", "type": ["null", "Item"], "default": None},
    ],
}
PROTO = """syntax = "proto3"; package shop;
message A { int32 id = 1; }
message B { message C { string name = 1; } }"""


def round_trip(kind, schema, text, message="", others=()):
    codec = format_of(kind)
    parsed = codec.parse(Source(schema if kind == "PROTOBUF" else json.dumps(schema), others))
    return json.loads(codec.decode(parsed, codec.encode(parsed, text, message)))


@pytest.mark.parametrize(
    ("schema", "values"),
    [
        ("long", [0, -1, 64, 2**63 - 1, -(2**63)]),
        ("double", [0.1, 3, "nan", "-inf"]),
        ("bytes", ["", "\0ÿ"]),
        (["null", "int", "boolean", "long", "float", "string"], [None, 1, True, 2**40, 0.5, "🙂"]),
        ({"type": "map", "values": {"type": "array", "items": "int"}}, [{}, {"a": [], "ä": [1]}]),
        ({"type": "enum", "name": "E", "symbols": ["A", "B"]}, ["B"]),
        ({"type": "fixed", "name": "F", "size": 2}, ["aÿ"]),
        (MONEY, ["0.00", "1.28", "-1.28", "-1.29", "12345678901234567890.12"]),
        (MONEY | {"type": "fixed", "name": "F", "size": 10}, ["-0.01"]),
        (TIME, ["2026-01-02T03:04:05.678000+00:00", "1969-12-31T23:59:59+00:00", 2**62]),
        ({"type": "int", "logicalType": "date"}, ["2026-01-02"]),
        ({"type": "long", "logicalType": "time-micros"}, ["03:04:05.000006"]),
        ({"type": "string", "logicalType": "uuid"}, ["12345678-1234-4234-8234-123456789abc"]),
        ({"type": "string", "logicalType": "uuid"}, ["12345678-1234-4234-8234-123456789ABC"]),
    ],
)
def test_avro_encodes_the_form_that_it_decodes_to(schema, values):
    for value in values:
        assert repr(round_trip("AVRO", schema, json.dumps(value))) in (repr(value), f"{value}.0")


def test_avro_fills_in_defaults_and_keeps_every_digit():
    text = '{"id": 1, "price": 12345678901234567890.1, "next": {"id": 2}}'
    assert round_trip("AVRO", ITEM, text) == {
        "id": 1,
        "price": "12345678901234567890.10",
        "next": {"id": 2, "price": "0.01", "next": None},
    }


def test_protobuf_encodes_the_first_or_the_named_message():
    assert round_trip("PROTOBUF", PROTO, '{"id": 7}') == {"id": 7}
    for name in ("B.C", "shop.B.C"):
        assert round_trip("PROTOBUF", PROTO, '{"name": "x"}', name) == {"name": "x"}
    with pytest.raises(ValueError, match="no message D"):
        round_trip("PROTOBUF", PROTO, "{}", "D")


@pytest.mark.parametrize("name", ["id.json", "types/id.json", "urn:shop:id"])
def test_json_is_validated_with_registered_references(name):
    schema, others = {"items": [{"$ref": name}]}, ((name, '{"type": "integer"}'),)
    assert round_trip("JSON", schema, "[1]", others=others) == [1]
    with pytest.raises(ValueError, match=r"\$\.0: .*integer"):
        round_trip("JSON", schema, '["1"]', others=others)


@pytest.mark.parametrize(
    ("kind", "schema", "text", "problem"),
    [
        ("AVRO", ITEM, "{}", "id is missing"),
        ("AVRO", ITEM, '{"id": 1, "di": 1}', "di is not a field"),
        ("AVRO", ITEM, '{"id": 1, "next": {"id": 1.5}}', "next.id: 1.5 is not a valid int"),
        ("AVRO", "int", "2147483648", "not a valid int"),
        ("AVRO", "double", "1e999", "not a valid double"),
        ("AVRO", MONEY, "0.001", "not a valid decimal"),
        ("AVRO", MONEY, "1e20", "not a valid decimal"),
        ("AVRO", MONEY, "null", "not a valid decimal"),
        ("AVRO", TIME, '"2026-01-02T03:04:05.0001"', "not a valid timestamp"),
        ("AVRO", TIME, '"2026-01-02T03:04:05.000000001"', "not a valid timestamp"),
        ("AVRO", "double", "9007199254740993", "not a valid double"),
        ("AVRO", "string", "bare", "not valid JSON"),
        ("JSON", {}, "NaN", "not valid JSON"),
        ("PROTOBUF", PROTO, '{"di": 1}', "no field named"),
        ("PROTOBUF", PROTO, "[]", "must be a JSON object"),
    ],
)
def test_mismatch_is_refused_with_its_place(kind, schema, text, problem):
    with pytest.raises(ValueError, match=problem):
        round_trip(kind, schema, text)


PAID, REFUNDED = (
    {"type": "record", "name": name, "fields": [{"name": "id", "type": "int"}]}
    for name in ("Paid", "shop.Refunded")
)
DATE = {"type": "int", "logicalType": "date"}


@pytest.mark.parametrize(
    ("schema", "datum", "shown"),
    [
        ([PAID, REFUNDED], ("Paid", {"id": 1}), {"@type": "Paid", "id": 1}),
        ([PAID, REFUNDED], ("shop.Refunded", {"id": 1}), {"@type": "shop.Refunded", "id": 1}),
        (["null", "string", PAID], {"id": 1}, {"id": 1}),
        (["string", "bytes"], "ab", "ab"),
        (["string", "bytes"], b"ab", {"@type": "bytes", "value": "ab"}),
        (["double", "string"], "nan", {"@type": "string", "value": "nan"}),
        (["float", "double"], ("double", 0.1), 0.1),
        (["double", "long"], ("long", 2**53 + 1), 2**53 + 1),
        ([DATE, "long"], ("long", 5), 5),
        ([DATE, TIME], ("long", 0), "1970-01-01T00:00:00+00:00"),
        ([TIME, DATE], ("int", 0), "1970-01-01"),
        (MONEY | {"scale": 10}, b"\1", "0.0000000001"),
        (
            [PAID, {"type": "map", "values": "string"}],
            {"@type": "Paid"},
            {"@type": "map", "value": {"@type": "Paid"}},
        ),
    ],
)
def test_avro_that_is_shown_and_written_again_has_the_same_bytes(schema, datum, shown):
    codec, stored = format_of("AVRO"), io.BytesIO()
    parsed = codec.parse(Source(json.dumps(schema), ()))
    fastavro.schemaless_writer(stored, schema, datum)
    text = codec.decode(parsed, stored.getvalue())
    assert text == json.dumps(shown)
    assert codec.encode(parsed, text, "") == stored.getvalue()


def test_json_is_shown_with_its_stored_digits():
    text = r'{"é": [1.123456789012345678, 1.10, 1e999, 0.5, 18446744073709551617, "\ud83d"]}'
    codec = format_of("JSON")
    decoded = codec.decode(codec.parse(Source("{}", ())), text.encode())
    assert decoded == text
    columns = RecordColumns("t", 0, [0], [0], [None], [Json(decoded.encode())], None)
    assert text.replace(" ", "").encode() in JsonOutput(array=False).records(columns)


@pytest.mark.parametrize("text", ['{"id":111,"id":222}', '[{"id":111,"price":1.10,"id":222}]'])
def test_every_member_of_a_repeated_name_is_shown(text):
    codec = format_of("JSON")
    decoded = codec.decode(codec.parse(Source("{}", ())), text.encode())
    record = Record("t", 0, 0, timestamp_ms=0, key=None, value=Json(decoded.encode()), headers=())
    assert text in record_as_json(record)
    assert all(each in render_json(decoded) for each in ("111", "222"))
