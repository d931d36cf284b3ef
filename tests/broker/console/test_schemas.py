"""Schema-encoded records are listed, searched and shown in decoded form."""

from __future__ import annotations

import json
import urllib.request
from typing import TYPE_CHECKING

import pytest

from streambus_client import Admin, Producer

if TYPE_CHECKING:
    from streambus_broker.embedded import EmbeddedBroker
    from tests.broker.console.conftest import ConsoleClient

pytest.importorskip("avro")
ORDER = {
    "type": "record",
    "name": "Order",
    "fields": [{"name": "user", "type": "string"}, {"name": "total", "type": "long"}],
}


def register(address: str) -> int:
    body = json.dumps({"schema": json.dumps(ORDER)}).encode()
    url = f"http://{address}/subjects/invoices-value/versions"
    headers = {"Content-Type": "application/vnd.schemaregistry.v1+json"}
    request = urllib.request.Request(url, body, headers)
    with urllib.request.urlopen(request, timeout=60) as answer:
        return int(json.load(answer)["id"])


def avro(schema_id: int, user: str, total: int) -> bytes:
    """Write an order as Confluent's serializer does: zero, id, and Avro's varints."""
    assert max(len(user), total) < 64
    return b"\0%b%c%b%c" % (schema_id.to_bytes(4, "big"), len(user) * 2, user.encode(), total * 2)


def test_values_match_their_schema(shop: EmbeddedBroker, site: ConsoleClient) -> None:
    assert shop.http_address is not None
    schema_id = register(shop.http_address)
    with Admin(shop.address) as admin, Producer(shop.address) as producer:
        admin.create_topic("invoices")
        for total, user in enumerate(("alice", "bob", "carol", "<b>dave</b>")):
            producer.send("invoices", avro(schema_id, user, total))
        producer.send("invoices", avro(schema_id, "alice", 5)[:-3])
    page = site.get("topic", name="invoices")
    assert '{"user": "alice", "total": 0}' in page.text
    assert '"<b>dave</b>"' in page.text
    assert "streambus consume invoices --tail 50 -e --decode" in page.text
    found = site.get("topic", name="invoices", q="value.total = 2")
    assert 'data-at="0-2"' in found.source
    assert found.source.count("data-at=") == 1
    record = site.get("topic", name="invoices", at="0-1")
    assert f"Schema {schema_id}, Avro" in record.text
    assert "user bob" in record.text
    assert "00 00 00 00" in site.get("topic", name="invoices", at="0-1", **{"as": "hex"}).text
    broken = site.get("topic", name="invoices", at="0-4")
    assert broken.status == 200
    assert f"Schema {schema_id}, Avro" in broken.text


@pytest.mark.parametrize(("topic", "first"), [("tombstone", None), ("no-schema", b"plain")])
def test_a_search_decodes_a_batch_whatever_its_first_record_is(
    shop: EmbeddedBroker, site: ConsoleClient, topic: str, first: bytes | None
) -> None:
    assert shop.http_address is not None
    order = avro(register(shop.http_address), "alice", 42)
    with Admin(shop.address) as admin, Producer(shop.address) as producer:
        admin.create_topic(topic)
        producer.submit_many(topic, [first, order], keys=[b"a", b"b"])
    for line in ("value.total = 42", "value.user = alice"):
        assert 'data-at="0-1"' in site.get("topic", name=topic, q=line).source, line


def test_a_record_reports_that_the_registry_lacks_its_schema(
    shop: EmbeddedBroker, site: ConsoleClient
) -> None:
    with Admin(shop.address) as admin, Producer(shop.address) as producer:
        admin.create_topic("orphans")
        producer.send("orphans", avro(9999, "alice", 1))
        producer.send("orphans", (7).to_bytes(8, "big"))
    assert "may name schema 9999" in site.get("topic", name="orphans", at="0-0").text
    assert "may name" not in site.get("topic", name="orphans", at="0-1").text
