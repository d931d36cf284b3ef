"""Confluent's serializers and deserializers for Python, unchanged, against a broker."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

pytest.importorskip("confluent_kafka.schema_registry", reason="confluent-kafka is not installed")

from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, timestamp_pb2

from streambus_client import Admin

if TYPE_CHECKING:
    from streambus_broker import EmbeddedBroker
    from tests.schemas.conftest import RestClient

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.fixture
def registry(rest: RestClient) -> Any:
    with SchemaRegistryClient({"url": rest.url}) as client:
        yield client


def value_of(topic: str) -> Any:
    return SerializationContext(topic, MessageField.VALUE)


def decoded(broker: EmbeddedBroker, data: bytes) -> Any:
    """A record as decoded by the broker."""
    import base64

    with Admin(broker.address) as admin:
        body = {"records": [base64.b64encode(data).decode()]}
        (found,) = admin.schema_registry("POST", "/decode", body)
    assert not found["problem"], found
    return json.loads(found["text"])


def test_avro_with_a_reference(registry: Any, broker: EmbeddedBroker) -> None:
    fields = '[{"name":"cents","type":"long"}]'
    money = f'{{"type":"record","name":"acme.Money","fields":{fields}}}'
    registry.register_schema("money", Schema(money, "AVRO"))
    order = json.dumps({
        "type": "record", "name": "Order", "namespace": "acme", "fields": [
            {"name": "id", "type": "string"}, {"name": "price", "type": "acme.Money"},
        ],
    })  # fmt: skip
    uses = [SchemaReference("acme.Money", "money", 1)]
    serialize = AvroSerializer(registry, Schema(order, "AVRO", uses))
    record = {"id": "a", "price": {"cents": 5}}
    data = serialize(record, value_of("avro-orders"))
    assert AvroDeserializer(registry)(data, value_of("avro-orders")) == record
    assert decoded(broker, data) == record
    assert registry.get_latest_version("avro-orders-value").schema.references == uses


def test_json_schema_with_a_reference(registry: Any, broker: EmbeddedBroker) -> None:
    money = (
        '{"$id":"http://acme/money.json","type":"object","properties":{"cents":{"type":"integer"}}}'
    )
    registry.register_schema("money-json", Schema(money, "JSON"))
    order = json.dumps({
        "$id": "http://acme/order.json", "title": "Order", "type": "object",
        "properties": {"id": {"type": "string"}, "price": {"$ref": "money.json"}},
    })  # fmt: skip
    uses = [SchemaReference("http://acme/money.json", "money-json", 1)]
    schema = Schema(order, "JSON", uses)
    data = JSONSerializer(schema, registry)({"id": "a", "price": {"cents": 5}}, value_of("json"))
    read = JSONDeserializer(schema, schema_registry_client=registry)(data, value_of("json"))
    assert read == {"id": "a", "price": {"cents": 5}} == decoded(broker, data)


def messages() -> tuple[Any, Any]:
    """The contents of two generated modules, built without files."""
    money = descriptor_pb2.FileDescriptorProto(name="acme/money.proto", package="acme")
    money.syntax = "proto3"
    money.message_type.add(name="Money").field.add(name="cents", number=1, type=3, label=1)
    order = descriptor_pb2.FileDescriptorProto(name="acme/order.proto", package="acme")
    order.syntax = "proto3"
    order.dependency.extend(["acme/money.proto", "google/protobuf/timestamp.proto"])
    order.message_type.add(name="Before")
    kind = order.message_type.add(name="Order")
    kind.field.add(name="id", number=1, type=9, label=1)
    kind.field.add(name="price", number=2, type=11, label=1, type_name=".acme.Money")
    kind.field.add(name="at", number=3, type=11, label=1, type_name=".google.protobuf.Timestamp")
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(timestamp_pb2.DESCRIPTOR.serialized_pb)
    pool.Add(money)
    pool.Add(order)
    names = ("acme.Order", "acme.Money")
    made = [message_factory.GetMessageClass(pool.FindMessageTypeByName(each)) for each in names]
    return made[0], made[1]


def test_protobuf_with_references(registry: Any, broker: EmbeddedBroker, rest: RestClient) -> None:
    order, _ = messages()
    serialize = ProtobufSerializer(order, registry, {"use.deprecated.format": False})
    record = order(id="a")
    record.price.cents = 5
    record.at.seconds = 60
    data = serialize(record, value_of("proto"))
    settings = {"use.deprecated.format": False}
    deserialize = ProtobufDeserializer(order, settings, schema_registry_client=registry)
    assert deserialize(data, value_of("proto")) == record
    wanted = {"id": "a", "price": {"cents": "5"}, "at": "1970-01-01T00:01:00Z"}
    assert decoded(broker, data) == wanted
    record.price.cents = 0  # the record does not hold it, and it is searched for all the same
    assert decoded(broker, serialize(record, value_of("proto")))["price"] == {"cents": "0"}
    # Python sends a descriptor; Java and Go want the text.
    text = rest.get("/subjects/proto-value/versions/latest")["schema"]
    assert 'import "acme/money.proto";' in text
    assert "message Order {" in text
    again = rest.register_ok("proto-value", text, "PROTOBUF", references=[
        {"name": "acme/money.proto", "subject": "acme/money.proto", "version": 1},
    ])  # fmt: skip
    assert again == int.from_bytes(data[1:5], "big")
