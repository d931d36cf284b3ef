"""Rules and metadata are inherited by new versions, and never accepted without being stored."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.config.features import Feature
from streambus_broker.controller.commands import ChangeSchemas, required_level
from streambus_broker.controller.schemas import Schemas
from streambus_broker.schemas.changes import update_config
from tests.schemas.test_api import record

if TYPE_CHECKING:
    from tests.schemas.conftest import RestClient

RULES = {"domainRules": [{"name": "mask", "kind": "TRANSFORM", "mode": "WRITE", "type": "CEL"}]}
TAGS = {"tags": {"R.a": ["PII"]}}


def latest(rest: RestClient, subject: str) -> tuple[Any, ...]:
    found = rest.get(f"/subjects/{subject}/versions/latest")
    return found["version"], found.get("ruleSet"), found.get("metadata")


def test_each_omitted_field_is_inherited_and_an_empty_one_is_removed(rest: RestClient) -> None:
    owner = {"properties": {"owner": "shop"}}
    rest.register_ok("each", record("a"), ruleSet=RULES, metadata=TAGS)
    rest.register_ok("each", record("a", "b?"), ruleSet=None)
    assert latest(rest, "each") == (2, RULES, TAGS)
    rest.register_ok("each", record("a", "c?"), metadata=owner)
    assert latest(rest, "each") == (3, RULES, owner)
    rest.register_ok("each", record("a", "d?"), ruleSet={})
    assert latest(rest, "each") == (4, None, owner)
    rest.call("DELETE", "/subjects/each/versions/4")
    rest.register_ok("each", record("a", "e?"))
    assert latest(rest, "each") == (5, RULES, owner)


@pytest.mark.parametrize("numbered", [False, True])
def test_a_serializer_finds_the_version_that_it_registered(
    rest: RestClient, numbered: bool
) -> None:
    def metadata(version: int) -> dict[str, Any]:
        return {"properties": {"confluent:version": str(version)}} if numbered else TAGS

    subject = f"again-{numbered}"
    rest.register_ok(subject, record("a"), ruleSet=RULES, metadata=metadata(1))
    second = rest.register_ok(subject, record("a", "b?"))
    rest.register_ok(subject, record("a", "c?"))
    assert rest.register_ok(subject, record("a", "b?")) == second
    asked = {"schema": json.dumps(record("a", "b?"))}
    assert rest.call("POST", f"/subjects/{subject}", asked).body["id"] == second
    assert latest(rest, subject) == (3, RULES, metadata(3))


def test_a_version_from_before_the_rules_keeps_its_id(rest: RestClient) -> None:
    first = rest.register_ok("before", record("a"))
    rest.register_ok("before", record("a", "b?"), ruleSet=RULES)
    assert rest.register_ok("before", record("a")) == first


@pytest.mark.parametrize("path", ["/config", "/config/refused"])
@pytest.mark.parametrize("field", ["normalize", "defaultMetadata", "alias", "future"])
def test_an_invalid_or_unsupported_configuration_is_refused_whole(
    rest: RestClient, path: str, field: str
) -> None:
    told = rest.call("PUT", path, {"compatibility": "FULL", field: RULES})
    assert told.status == 422
    assert field in told.body["message"]
    assert rest.get(f"{path}?defaultToGlobal=true") == {"compatibilityLevel": "BACKWARD"}


def test_unset_fields_of_a_configuration_are_accepted(rest: RestClient) -> None:
    body = {"compatibility": "FULL", "normalize": False, "overrideRuleSet": None}
    assert rest.call("PUT", "/config/unset", body).status == 200


def test_requests_to_edit_tags_are_refused(rest: RestClient) -> None:
    assert rest.register("tags", record("a"), schemaTagsToAdd=[{"tags": ["PII"]}]).code == 42201
    assert rest.register("tags", record("a"), propagateSchemaTags=False).status == 200


def test_configured_rules_are_merged_around_those_of_a_schema(rest):
    def rules(**docs):
        return {"domainRules": [{"name": name, "doc": doc} for name, doc in docs.items()]}

    plain = rest.register_ok("merged", record("a"))
    config = {"defaultRuleSet": rules(a="default", b="default"), "overrideRuleSet": rules(c="top")}
    assert rest.call("PUT", "/config/merged", config).body == config
    response = rest.register("merged", record("a")).body
    assert response["id"] != plain
    assert response["ruleSet"] == rules(a="default", b="default", c="top")
    assert rest.register("merged", record("a")).body == response
    rest.register_ok("merged", record("a"), ruleSet=rules(c="own", b="own"))
    assert latest(rest, "merged") == (3, rules(a="default", b="own", c="top"), None)
    rest.call("DELETE", "/subjects/merged")
    assert rest.call("GET", "/config/merged").code == 40408


def test_an_update_changes_only_its_fields_and_subjects_inherit_the_rest(rest):
    rest.call("PUT", "/config", {"defaultMetadata": TAGS})
    rest.call("PUT", "/config/partial", {"compatibility": "FULL", "compatibilityGroup": "major"})
    rest.call("PUT", "/config/partial", {"normalize": True, "compatibilityGroup": None})
    rest.register_ok("partial", record("a"))
    effective = rest.get("/config/partial?defaultToGlobal=true")
    rest.call("DELETE", "/config")
    own = {"compatibilityLevel": "FULL", "normalize": True}
    assert effective == own | {"defaultMetadata": TAGS}
    assert rest.get("/config/partial") == own
    assert rest.get("/config") == {"compatibilityLevel": "BACKWARD"}
    assert latest(rest, "partial") == (1, None, TAGS)


def test_configuration_survives_a_snapshot_and_needs_its_cluster_level():
    schemas = Schemas()
    assert update_config(schemas, ChangeSchemas(0), "s", {"normalize": None}) == ChangeSchemas(0)
    change = update_config(schemas, ChangeSchemas(0), "s", {"normalize": True})
    assert required_level(change) == Feature.SCHEMA_CONFIGS.level
    schemas.adopt(change)
    assert Schemas.from_row(schemas.row()).configs == {"s": '{"normalize": true}'}


def test_compatibility_is_checked_within_a_group(rest):
    one, two = ({"properties": {"major": each}} for each in "12")
    rest.call("PUT", "/config/groups", {"compatibilityGroup": "major"})
    rest.register_ok("groups", record("a"), metadata=one)
    rest.register_ok("groups", record("b"), metadata=two)
    assert rest.register("groups", record("b"), metadata=one).status == 409
    assert rest.register("groups", record("c")).status == 409


def test_rules_can_be_added_without_repeating_the_schema(rest):
    assert rest.call("POST", "/subjects/added/versions", {"ruleSet": RULES}).code == 42201
    rest.register_ok("added", record("a"), metadata=TAGS)
    rest.call("POST", "/subjects/added/versions", {"ruleSet": RULES})
    assert latest(rest, "added") == (2, RULES, TAGS)


def test_unset_fields_of_a_rule_make_no_new_version(rest):
    def register(**fields):
        rules = {"domainRules": [RULES["domainRules"][0] | fields]}
        return rest.register_ok("spelling", "{}", "JSON", ruleSet=rules)

    assert register() == register(disabled=False, tags=[]) != register(disabled=True)
