"""``streambus migrate schemas`` from another registry into this one, and back out."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from tests.migrate.cluster import run
from tests.migrate.registry import PlayedRegistry, playing
from tests.schemas.test_api import record

if TYPE_CHECKING:
    from tests.schemas.conftest import Rest


def test_schemas_come_with_ids_versions_references_and_deletions(rest: Rest) -> None:
    source = PlayedRegistry()
    money = '{"type":"object","title":"Money"}'
    uses = [{"name": "Money.json", "subject": "a/money", "version": 1}]
    order = '{"properties":{"price":{"$ref":"Money.json"}}}'
    source.add("orders-value", 1, 700, '"string"')
    source.add("orders-value", 3, 300, order, references=uses, schemaType="JSON")
    source.add("a/money", 1, 900, money, schemaType="JSON")
    source.add("gone", 1, 700, '"string"')
    # One registry has two ids for schemas that are equal here: records carry both.
    source.add("twice", 1, 801, json.dumps(record("a")))
    source.add("twice", 2, 802, json.dumps(record("a"), indent=1))
    source.deleted = {("gone", 1), ("orders-value", 1)}
    source.rules["orders-value"] = "FULL"
    with playing(source) as address:
        assert "6 versions of schemas copied" in run("schemas", "--from", address, "--to", rest.url)
        assert "0 versions of schemas copied" in run("schemas", "--from", address, "--to", rest.url)
    assert rest.get("/subjects/orders-value/versions") == [3]
    assert rest.get("/subjects/orders-value/versions/3")["id"] == 300
    assert rest.get("/schemas/ids/700")["schema"] == '"string"'
    assert rest.get("/schemas/ids/802")["schema"] == json.dumps(record("a"), indent=1)
    assert rest.get("/config/orders-value") == {"compatibilityLevel": "FULL"}
    assert rest.added("new", record("new")) == 901
    assert rest.added("orders-value", order, "JSON", references=uses) == 300
