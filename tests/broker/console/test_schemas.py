"""Schema-encoded records are listed, searched and shown in decoded form."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_client import Admin, Producer
from tests.broker.console.conftest import HOSTILE

if TYPE_CHECKING:
    from streambus_broker.embedded import EmbeddedBroker
    from tests.broker.console.conftest import ConsoleClient

pytest.importorskip("avro")
ORDER = {
    "type": "record",
    "name": "Order",
    "fields": [{"name": "user", "type": "string"}, {"name": "total", "type": "long"}],
}


def avro(schema_id: int, user: str, total: int) -> bytes:
    """Write an order as Confluent's serializer does: zero, id, and Avro's varints."""
    assert max(len(user), total) < 64
    return b"\0%b%c%b%c" % (schema_id.to_bytes(4, "big"), len(user) * 2, user.encode(), total * 2)


def test_values_match_their_schema(shop: EmbeddedBroker, site: ConsoleClient) -> None:
    schema_id = site.register_schema("invoices-value", ORDER)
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
    order = avro(site.register_schema("invoices-value", ORDER), "alice", 42)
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


def test_schema_page_shows_versions_and_their_changes(shop, site):
    note = {"name": "note", "type": "string", "default": HOSTILE}
    first = site.register_schema("orders/v", ORDER | {"doc": "versioned"})
    second = site.register_schema("orders/v", ORDER | {"fields": [*ORDER["fields"], note]})
    assert f"orders/v Avro BACKWARD 2 {second}" in site.get("schemas", find="S/V").text
    assert "orders/v" not in site.get("schemas", find="other").text
    latest = site.get("schema", subject="orders/v")
    assert f"Version 2 schema id {second}" in latest.text
    assert '+ "name": "note"' in latest.text
    assert '- "doc": "versioned"' in latest.text
    assert "img" not in latest.tags
    for query in ({"id": first}, {"subject": "orders/v", "version": 1}):
        assert f"Version 1 schema id {first}" in site.get("schema", **query).text
    for query in ({}, {"id": "x"}, {"id": "9" * 5000}, {"subject": "orders/v", "version": 3}):
        assert site.get("schema", **query).status == 404


def test_schema_page_links_to_references(shop, site):
    site.register_schema("part", ORDER)
    references = [{"name": "Order", "subject": "part", "version": 1}]
    site.register_schema("whole", {"type": "array", "items": "Order"}, references=references)
    assert "schema?subject=part&version=1" in site.get("schema", subject="whole").links
