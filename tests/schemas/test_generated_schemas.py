"""Schemas in the forms that Confluent's converters, generated classes and build tools send."""

import base64
import json

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto

from tests.schemas.test_api import record

PROTO3 = 'syntax = "proto3"; '
SMALLINT = (
    'int32 a = 1 [(confluent.field_meta) = {params: [{key: "connect.type", value: "int16"}]}];'
)


def refer(name, subject):
    return {"references": [{"name": name, "subject": subject, "version": 1}]}


def holder(name, *types, **attributes):
    fields = [{"name": f"f{n}", "type": each, **attributes} for n, each in enumerate(types)]
    return {"type": "record", "name": name, "fields": fields}


def test_a_written_out_avro_schema_finds_the_version_with_references(rest):
    rest.register_ok("price", holder("shop.Price", "double", default=0, order="ascending"))
    named = holder("shop.Order", "Price", ["null", "Price", "Order"])
    wanted = rest.register_ok("order", named, **refer("shop.Price", "price"))
    for default, found in ((1.0, None), (0.0, wanted)):
        price = holder("Price", "double", default=default)
        whole = holder("shop.Order", price, ["null", "Price", "Order"])
        response = rest.call("POST", "/subjects/order", {"schema": json.dumps(whole)})
        assert response.body.get("id") == found
    assert rest.register_ok("order", whole) == wanted


def test_avro_schemas_that_differ_in_an_attribute_keep_separate_ids(rest):
    decimal = {"logicalType": "decimal", "precision": 4}
    enum = {"type": "enum", "name": "E", "symbols": ["A", "B"]}
    fixed = {"type": "fixed", "name": "F", "size": 4}
    types = [
        {"type": "int"}, {"type": "int", "logicalType": "date"}, {"type": "bytes", **decimal},
        {"type": "map", "values": "int"}, enum, enum | {"default": "A"}, fixed, fixed | decimal,
    ]  # fmt: skip
    extras = ({}, {"connect.name": "x"}, {"doc": "x"})
    schemas = [holder("R", each | extra) for each in types for extra in extras]
    schemas += [holder("R", "null"), holder("R", "null", default=None)]
    rest.call("PUT", "/config/distinct", {"compatibility": "NONE"})
    assert len({rest.register_ok("distinct", each) for each in schemas}) == len(schemas)


def test_avro_comments_are_accepted_and_not_served(rest):
    schema = record("a") | {"doc": 'http://a /* \\" b */'}
    schema_id = rest.register_ok("comments", f'/* " */ {json.dumps(schema)} // end')
    assert json.loads(rest.get(f"/schemas/ids/{schema_id}")["schema"]) == schema
    assert rest.register("comments", '"int" /* open').code == 42201


def test_any_valid_schema_is_compatible_with_a_new_subject(rest):
    path = "/compatibility/subjects/new/versions"
    assert rest.call("POST", f"{path}/latest", {"schema": '"int"'}).body == {"is_compatible": True}
    assert rest.call("POST", f"{path}/latest", {"schema": "{"}).status == 422
    assert rest.call("POST", f"{path}/1", {"schema": '"int"'}).status == 404


@pytest.mark.parametrize("package", ["shop", "io.confluent.shop"])
def test_confluents_options_need_no_import(rest, package):
    text = f"{PROTO3} package {package}; message Row {{ {SMALLINT} }} // end"
    schema_id = rest.register_ok(package, text, "PROTOBUF")
    assert rest.get(f"/schemas/ids/{schema_id}")["schema"] == text
    serialized = rest.get(f"/schemas/ids/{schema_id}?format=serialized")["schema"]
    file = FileDescriptorProto.FromString(base64.b64decode(serialized))
    file.ClearField("dependency")
    descriptor = base64.b64encode(file.SerializeToString()).decode()
    assert rest.register_ok(package, descriptor, "PROTOBUF") == schema_id
    user = f'{PROTO3} import "the row"; message Change {{ {package}.Row row = 1; }}'
    rest.register_ok(f"{package}-user", user, "PROTOBUF", **refer("the row", package))


def test_an_imported_message_may_change_its_package_but_not_its_types(rest):
    for package, kind, status in (("p", "int32", 200), ("q", "int32", 200), ("r", "bytes", 409)):
        part = f"{PROTO3} package {package}; message Part {{ {kind} a = 1; }}"
        rest.register_ok(package, part, "PROTOBUF")
        user = f'{PROTO3} import "part"; message Whole {{ {package}.Part part = 1; }}'
        assert rest.register("whole", user, "PROTOBUF", **refer("part", package)).status == status


def test_an_imported_message_may_move_to_another_file(rest):
    for file in ("before", "after"):
        rest.register_ok(file, f"{PROTO3} message Part {{ int32 a = 1; }}", "PROTOBUF")
        user = f'{PROTO3} import "{file}"; message Whole {{ Part part = 1; }}'
        assert rest.register("moved", user, "PROTOBUF", **refer(file, file)).status == 200


def test_normalize_ignores_the_order_of_protobuf_fields(rest):
    first = PROTO3 + "message M { optional E a = 1; optional bool b = 2; } enum E {X=0; Y=1; Z=2;}"
    other = PROTO3 + "message M { optional bool b = 2; optional E a = 1; } enum E {X=0; Z=2; Y=1;}"
    wanted = rest.register_ok("sorted", first, "PROTOBUF")
    body = {"schema": other, "schemaType": "PROTOBUF"}
    assert rest.call("POST", "/subjects/sorted", body).status == 404
    assert rest.call("POST", "/subjects/sorted?normalize=true", body).body["id"] == wanted
    rest.call("PUT", "/config/sorted", {"normalize": True})
    assert rest.register_ok("sorted", other, "PROTOBUF") == wanted
