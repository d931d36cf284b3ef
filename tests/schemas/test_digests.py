"""Digests are stored in the metadata, so no release and no library may change them.

With another digest, a serializer would not find its schema after an upgrade.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from streambus_broker import EmbeddedBroker
    from tests.schemas.conftest import RestClient

AVRO = {
    "type": "record",
    "name": "Order",
    "namespace": "shop",
    "fields": [{"name": "size", "type": ["null", "long"], "default": None}],
}
JSON = {"type": "object", "required": ["b", "a"], "properties": {"a": {"enum": [2, 1.5, "ü"]}}}
PROTOBUF = """
syntax = "proto3";
package shop;
import "confluent/meta.proto";
option java_package = "com.shop";
message Order {
  optional string first_name = 1 [(confluent.field_meta).doc = "a name", deprecated = true];
  map<string, int64> counts = 2;
  oneof paid { bool cash = 3; string card = 4; }
  reserved 5 to 9;
}
"""
SENT: dict[str, dict[str, Any]] = {
    "avro": {"schema": json.dumps(AVRO)},
    "json": {"schemaType": "JSON", "schema": json.dumps(JSON)},
    "protobuf": {"schemaType": "PROTOBUF", "schema": PROTOBUF},
    "empty protobuf": {"schemaType": "PROTOBUF", "schema": "// nothing"},
    "with metadata": {"schema": '"long"', "metadata": {"properties": {"owner": "shop"}}},
}
DIGESTS = {
    "avro": "133559dffb3a9f543ff7d4468cbaa8d1",
    "json": "5d0e604498d527533f3cfa24d2908d3c",
    "protobuf": "07ad15f30cb5547f8bb2750c4fd9a6b2",
    "empty protobuf": "b3922af6f53aa923befc4a3135c1f80d",
    "with metadata": "5ae224c3246d2a51d95da6234cb7b434",
}


@pytest.mark.parametrize("name", SENT)
def test_a_schema_has_the_digest_that_earlier_releases_stored(
    broker: EmbeddedBroker, rest: RestClient, name: str
) -> None:
    status, answer = rest.call("POST", f"/subjects/{name.replace(' ', '-')}/versions", SENT[name])
    assert status == 200, answer
    assert broker.broker is not None
    stored = broker.broker.schemas.schemas.records[answer["id"]]
    assert stored.digest.hex().startswith(DIGESTS[name])
