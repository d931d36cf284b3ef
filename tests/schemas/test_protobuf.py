"""Protobuf schemas as Confluent's serializers send them, and their records."""

from __future__ import annotations

import base64
import json
from typing import TYPE_CHECKING, Any

import pytest

pytest.importorskip("confluent_kafka.schema_registry", reason="confluent-kafka is not installed")

from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.type import money_pb2

from tests.schemas.test_serializers import value_of

if TYPE_CHECKING:
    from tests.schemas.conftest import RestClient

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def decode(rest: RestClient, *records: bytes) -> list[Any]:
    """Decode records in one request; give each as JSON, or the problem with it."""
    body = {"records": [base64.b64encode(each).decode() for each in records]}
    found = rest.call("POST", "/decode", body).body
    return [each["problem"] or json.loads(each["text"]) for each in found]


def test_a_serializer_does_not_register_googles_common_types(rest: RestClient) -> None:
    file = descriptor_pb2.FileDescriptorProto(name="bill.proto", syntax="proto3")
    file.dependency.append("google/type/money.proto")
    fields = file.message_type.add(name="Bill").field
    fields.add(name="sum", number=1, type=11, label=1, type_name=".google.type.Money")
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(money_pb2.DESCRIPTOR.serialized_pb)
    pool.Add(file)
    bill = message_factory.GetMessageClass(pool.FindMessageTypeByName("Bill"))
    record = bill(sum={"currency_code": "EUR", "units": 3})
    with SchemaRegistryClient({"url": rest.url}) as registry:
        data = ProtobufSerializer(bill, registry)(record, value_of("bills"))
        deserialize = ProtobufDeserializer(bill, schema_registry_client=registry)
        assert deserialize(data, value_of("bills")) == record
    assert decode(rest, data) == [{"sum": {"currency_code": "EUR", "units": "3", "nanos": 0}}]


@pytest.mark.parametrize(
    ("name", "field"),
    [
        ("google/type/datetime", "google.type.DateTime a = 1"),
        ("confluent/type/variant", "confluent.type.Variant a = 1"),
        ("confluent/types/decimal", "confluent.type.Decimal a = 1"),
        ("confluent/meta", 'int32 a = 1 [(confluent.field_meta).rules = {expr: "this > 0"}]'),
    ],
)
def test_well_known_imports_resolve(rest: RestClient, name: str, field: str) -> None:
    text = f'syntax = "proto3"; import "{name}.proto"; message M {{ {field}; }}'
    rest.register_ok(name.replace("/", "-"), text, "PROTOBUF")


def test_known_files_are_found_from_a_package_of_confluent(rest: RestClient) -> None:
    text = """syntax = "proto3"; package io.confluent.examples;
        import "confluent/meta.proto"; import "confluent/type/decimal.proto";
        message M { confluent.type.Decimal a = 1 [(confluent.field_meta).doc = "a sum"]; }"""
    rest.register_ok("of-confluent", text, "PROTOBUF")


def test_reference_overrides_well_known_file(rest: RestClient) -> None:
    rest.register_ok("own-date", 'syntax = "proto3"; message OwnDate {}', "PROTOBUF")
    uses = [{"name": "google/type/date.proto", "subject": "own-date", "version": 1}]
    text = 'syntax = "proto3"; import "google/type/date.proto"; message M { OwnDate a = 1; }'
    rest.register_ok("dated", text, "PROTOBUF", references=uses)


SPELLED_OUT = """
syntax = "proto3";
message Stock {
  repeated .Stock.CountsEntry counts = 1;
  string note = 2 [json_name = "option map_entry = true;"];  // it's no option

  message CountsEntry {
    option map_entry = true;

    string key = 1;
    int32 value = 2;
  }
}
"""
"""A map as Java's serializer writes it, and as Confluent's registry gives it to a migration."""


def test_map_with_explicit_entry_type(rest: RestClient) -> None:
    schema_id = rest.register_ok("stock", SPELLED_OUT, "PROTOBUF")
    assert rest.get(f"/schemas/ids/{schema_id}")["schema"] == SPELLED_OUT
    short = """syntax = "proto3"; message Stock {
        map<string, int32> counts = 1; string note = 2 [json_name = "option map_" "entry = true;"];
    }"""
    assert rest.register_ok("stock", short, "PROTOBUF") == schema_id
    uses = [{"name": "stock.proto", "subject": "stock", "version": 1}]
    text = 'syntax = "proto3"; import "stock.proto"; message Shop { Stock stock = 1; }'
    head = b"\0" + rest.register_ok("shop", text, "PROTOBUF", references=uses).to_bytes(4) + b"\0"
    found = decode(rest, head + b"\n\x07\n\x05\n\x01a\x10\x02")
    assert found == [{"stock": {"counts": {"a": 2}, "note": ""}}]


def test_an_entry_without_a_value_is_refused(rest: RestClient) -> None:
    text = SPELLED_OUT.replace("int32 value = 2;", "")
    assert rest.register("no-value", text, "PROTOBUF").code == 42201


def test_a_descriptor_of_an_edition_may_reserve_names(rest: RestClient) -> None:
    text = 'edition = "2023"; message M { reserved a, b; } enum E { Z = 0; reserved Y; }'
    schema_id = rest.register_ok("edition", text, "PROTOBUF")
    descriptor = rest.get(f"/schemas/ids/{schema_id}?format=serialized")["schema"]
    assert rest.register_ok("edition", descriptor, "PROTOBUF") == schema_id
