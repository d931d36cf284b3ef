"""``streambus migrate schemas`` from another registry into this one, and back out."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from streambus_broker import EmbeddedBroker
from tests.broker.conftest import config_for
from tests.migrate.cluster import MigrationRunner, run
from tests.migrate.registry import FakeRegistry, running_registry
from tests.schemas.conftest import RestClient
from tests.schemas.test_api import record

if TYPE_CHECKING:
    from pathlib import Path


def test_migration_keeps_ids_versions_references_and_deletions(rest: RestClient) -> None:
    source = FakeRegistry()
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
    with running_registry(source) as address:
        assert "6 versions of schemas copied" in run("schemas", "--from", address, "--to", rest.url)
        assert "0 versions of schemas copied" in run("schemas", "--from", address, "--to", rest.url)
    assert rest.get("/subjects/orders-value/versions") == [3]
    assert rest.get("/subjects/orders-value/versions/3")["id"] == 300
    assert rest.get("/schemas/ids/700")["schema"] == '"string"'
    assert rest.get("/schemas/ids/802")["schema"] == json.dumps(record("a"), indent=1)
    assert rest.get("/config/orders-value") == {"compatibilityLevel": "FULL"}
    assert rest.register_ok("new", record("new")) == 2_000_000
    assert rest.register_ok("orders-value", order, "JSON", references=uses) == 300


def test_legacy_schemas_are_migrated(tmp_path: Path) -> None:
    fields = [{"name": "a", "type": "int", "default": None}]
    old = {"type": "record", "name": "Value", "namespace": "db-1.shop", "fields": fields}
    corrected = old | {"namespace": "db_1.shop", "fields": [{"name": "a", "type": "int"}]}
    source = FakeRegistry()
    source.add("legacy", 1, 40, json.dumps(old))
    with (
        running_registry(source) as address,
        EmbeddedBroker(config_for(tmp_path, http="127.0.0.1:0")) as broker,
    ):
        rest = RestClient(broker.http_address or "")
        assert "db-1.shop.Value" in rest.register("legacy", old).body["message"]
        run("schemas", "--from", address, "--to", rest.url)
        assert rest.register_ok("legacy", old) == 40, "a serializer registers at each start"
        assert rest.call("POST", "/subjects/legacy", {"schema": json.dumps(old)}).body["id"] == 40
        assert rest.register("legacy", old | {"doc": "new"}).code == 42201
        asked = {"schema": json.dumps(corrected | {"fields": fields})}
        assert rest.call("POST", "/compatibility/subjects/legacy/versions/1", asked).code == 42201
        uses = [{"name": "db-1.shop.Value", "subject": "legacy", "version": 1}]
        assert rest.register_ok("user", ["null", "db-1.shop.Value"], references=uses) == 2_000_000
        assert rest.register_ok("legacy", corrected) == 2_000_001


def test_rules_and_metadata_are_copied_and_lost_configuration_is_reported(tmp_path: Path) -> None:
    contract = {"ruleSet": {"domainRules": [{"name": "mask"}]}, "metadata": {"sensitive": ["a"]}}
    source = FakeRegistry()
    source.add("cards", 1, 10, json.dumps(record("a")), **contract)
    source.add("cards", 2, 11, json.dumps(record("a", "b?")))
    with (
        running_registry(source) as address,
        EmbeddedBroker(config_for(tmp_path, http="127.0.0.1:0")) as broker,
    ):
        rest = RestClient(broker.http_address or "")
        wrong = run("schemas", "--from", f"{rest.url}/schemas/x", "--to", rest.url, code=1)
        assert "check the path" in wrong
        run("schemas", "--from", address, "--to", rest.url)
        assert rest.get("/schemas/ids/10") == {"schema": json.dumps(record("a")), **contract}
        assert list(rest.get("/schemas/ids/11")) == ["schema"], "an import inherits nothing"
        assert rest.call("GET", "/mode/cards").code == 40409
        source.rules["cards"] = "FULL"
        source.configs["cards"] = {"alias": "other"}
        said = run("schemas", "--from", address, "--to", rest.url, code=1)
        assert "/config/cards lacks alias" in said
        assert rest.get("/config/cards") == {"compatibilityLevel": "FULL"}
        source.configs["cards"] = {"overrideRuleSet": contract["ruleSet"]}
        run("schemas", "--from", address, "--to", rest.url)
        assert rest.get("/config/cards")["overrideRuleSet"] == contract["ruleSet"]


def test_registries_never_share_an_id_through_cutover_and_rollback(tmp_path):
    with (
        EmbeddedBroker(config_for(tmp_path / "old", http="127.0.0.1:0")) as source,
        EmbeddedBroker(config_for(tmp_path / "new", http="127.0.0.1:0")) as target,
    ):
        old, new = RestClient(source.http_address), RestClient(target.http_address)
        move, ids = MigrationRunner(tmp_path, source.address, target.address), []
        registries = ("--registry", old.url, "--target-registry", new.url)
        move.make_plan()
        for command in (("cutover", "--quiet", "0"), ("rollback",)) * 2:
            move.run(*command, *registries)
            for rest in (old, new):
                ids.append(rest.register_ok(f"s{len(ids)}", record(f"f{len(ids)}")))
        assert len(set(ids)) == 8
        assert "2 versions of schemas are not copied" in move.run("verify", *registries, code=8)
        assert new.call("PUT", "/schemas/next-id", {"avoid": "1"}).code == 400
