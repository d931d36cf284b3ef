"""Schemas follow a link with their ids."""

import json

import pytest

from streambus_broker import EmbeddedBroker
from streambus_broker.controller.schemas import SchemaRecord, Schemas
from streambus_broker.links.schema_plan import RANGE_IDS, next_local_id
from streambus_client import Admin
from streambus_client.errors import BrokerError
from tests.support.waiting import wait_until


@pytest.fixture
def sites():
    with (
        EmbeddedBroker() as one,
        EmbeddedBroker() as two,
        Admin(one.address) as east,
        Admin(two.address) as west,
    ):
        east.create_topic("orders", partitions=1)
        yield east, west, one.address, two.address


def register(admin, subject, name, field="long", references=()):
    schema = {"type": "record", "name": name, "fields": [{"name": "a", "type": field}]}
    body = {"schema": json.dumps(schema), "references": list(references)}
    return admin.schema_registry("POST", f"/subjects/{subject}/versions", body)["id"]


def listed(admin, query=""):
    return admin.schema_registry("GET", "/schemas" + query)


def test_schemas_follow_failover_and_failback(sites):
    east, west, east_address, west_address = sites
    register(east, "parts-value", "Part")
    register(east, "other-value", "Other")
    east.schema_registry("PUT", "/config/orders-value", {"compatibility": "NONE"})
    register(east, "orders-value", "First")
    west.create_link("prod", east_address, topics="orders*")
    wait_until(lambda: listed(west))
    part = {"name": "Part", "subject": "parts-value", "version": 1}
    register(east, "orders-value", "Second", "Part", [part])
    east.schema_registry("DELETE", "/subjects/orders-value/versions/1")
    register(east, "shop.Refund", "Refund")
    west.promote_link("prod", timeout=60)
    for query in ("", "?deleted=true"):
        assert listed(west, query) == [
            each for each in listed(east, query) if each["subject"] != "other-value"
        ]
    assert west.schema_registry("GET", "/config/orders-value")["compatibilityLevel"] == "NONE"
    own = register(west, "orders-value", "Third")
    assert own > RANGE_IDS
    east.reverse_link("prod", west_address)
    east.promote_link("prod", timeout=60)
    assert "Third" in east.schema_registry("GET", f"/schemas/ids/{own}")["schema"]
    assert abs(register(east, "orders-value", "Fourth") - own) > RANGE_IDS // 2


def test_a_taken_id_is_reported_and_prevents_a_promotion(sites):
    east, west, east_address, _ = sites
    assert register(east, "orders-value", "Order") == register(west, "visits-value", "Visit")
    west.create_link("prod", east_address)
    wait_until(lambda: "stands for another schema" in str(west.link_status("prod").problems))
    assert west.wait_for_link("prod", timeout=60).problems
    with pytest.raises(BrokerError, match="id 1 stands for another schema"):
        west.promote_link("prod", timeout=60)
    assert west.promote_link("prod", now=True, timeout=60).state == "promoted"


def test_a_taken_version_number_moves_the_version_and_its_references(sites):
    east, west, east_address, _ = sites
    west.create_link("prod", east_address)
    register(east, "orders-key", "Key")
    wait_until(lambda: listed(west))
    register(west, "shop.Part", "Local")
    part = register(east, "shop.Part", "Part")
    order = register(
        east,
        "orders-value",
        "Order",
        "Part",
        [{"name": "Part", "subject": "shop.Part", "version": 1}],
    )
    west.promote_link("prod", timeout=60)
    [reference] = west.schema_registry("GET", f"/schemas/ids/{order}")["references"]
    assert reference["version"] == 2
    assert west.schema_registry("GET", "/subjects/shop.Part/versions/2")["id"] == part


def test_clusters_that_copy_each_other_settle_in_different_ranges():
    clusters = [Schemas(), Schemas()]
    for step in range(6):
        for is_greater, (own, other) in enumerate((clusters, clusters[::-1])):
            before, ids = own.next_id, set(other.records)
            own.next_id = next_local_id(own, ids, is_greater=bool(is_greater))
            assert step == 0 or own.next_id == before
            assert own.next_id not in ids
            for each in {*ids, own.next_id}:
                own.put(SchemaRecord(each, "AVRO", b"%d" % each, "x"))
            own.next_id += 1
