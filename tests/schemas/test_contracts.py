"""Rules and metadata are inherited by new versions, and never accepted without being stored."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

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
@pytest.mark.parametrize("field", ["overrideRuleSet", "defaultMetadata", "alias", "future"])
def test_an_unsupported_configuration_is_refused_whole(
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
