"""A JSON Schema is validated against the meta-schema of its draft."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest
from jsonschema.validators import validator_for

if TYPE_CHECKING:
    from tests.schemas.conftest import RestClient

DIALECTS = (
    "http://json-schema.org/draft-04/schema#",
    "http://json-schema.org/draft-06/schema#",
    "http://json-schema.org/draft-07/schema",
    "https://json-schema.org/draft/2019-09/schema",
    "https://json-schema.org/draft/2020-12/schema",
)
KEYWORDS: tuple[dict[str, Any], ...] = (
    {"type": "text"},
    {"type": ["string", "null"]},
    {"minimum": 1, "exclusiveMinimum": True},
    {"exclusiveMinimum": 1},
    {"maximum": 10**30},
    {"items": [{"type": "string"}]},
    {"prefixItems": {}},
    {"required": []},
    {"required": ["a", "a"]},
    {"properties": {"a": True}},
    {"properties": {"a": {"minLength": -1}}},
    {"pattern": "("},
    {"pattern": "(?i)^[a-z]+$"},
    {"definitions": {"Map<A,B>": {}}, "not": {"$ref": "#/definitions/Map<A,B>"}},
)


@pytest.mark.parametrize("dialect", DIALECTS)
def test_another_validator_agrees(rest: RestClient, dialect: str) -> None:
    for number, keywords in enumerate(KEYWORDS):
        schema = {"$schema": dialect, **keywords}
        kind = validator_for(schema)
        formats = type(kind.FORMAT_CHECKER)(["regex"])
        is_valid = kind(kind.META_SCHEMA, format_checker=formats).is_valid(schema)
        told = rest.register(f"dialect-{DIALECTS.index(dialect)}-{number}", schema, "JSON")
        assert told.status == (200 if is_valid else 422), (schema, told)


@pytest.mark.parametrize(
    ("schema", "said"),
    [
        ({"properties": {"a": {"minimum": "3"}}}, "(at $.properties.a.minimum)"),
        ({"items": {"$ref": "#/definitions/none"}}, "cannot be resolved"),
        ({"$schema": "http://127.0.0.1:1/own"}, "2020-12 are supported"),
        ({"$schema": ["draft-07"]}, "2020-12 are supported"),
        ({"type": "x" * 100_000}, "(at $.type)"),
    ],
    ids=["place", "reference", "own dialect", "no text", "long value"],
)
def test_validation_error_is_short_and_specific(rest: RestClient, schema: Any, said: str) -> None:
    told = rest.register("refused", json.dumps(schema), "JSON")
    assert told.code == 42201
    assert said in told.body["message"]
    assert len(told.body["message"]) < 1_000


@pytest.mark.parametrize(
    "named",
    [
        "https://json-schema.org/draft-07/schema#",
        "http://json-schema.org/draft/2020-12/schema",
        "http://json-schema.org/schema#",
    ],
)
def test_draft_accepts_confluent_uri_aliases(rest: RestClient, named: str) -> None:
    assert rest.register(f"named-{len(named)}", {"$schema": named}, "JSON").status == 200
    assert rest.register("refused", {"$schema": named, "type": "text"}, "JSON").code == 42201


@pytest.mark.parametrize("pattern", [r"^\p{L}+$", r"^(?<word>[a-z]+)$", r"^[\w-.]+$"])
def test_a_pattern_of_java_or_javascript_is_understood(rest: RestClient, pattern: str) -> None:
    subject = f"pattern-{len(pattern)}-{pattern.count('w')}"
    rest.register_ok(subject, {"enum": ["abc"]}, "JSON")
    rest.register_ok(subject, {"pattern": pattern}, "JSON")
    rest.register_ok(f"{subject}-not", {"enum": ["a c"]}, "JSON")
    assert rest.register(f"{subject}-not", {"pattern": pattern}, "JSON").status == 409


def test_dependencies_may_mix_schemas_and_lists_of_names(rest: RestClient) -> None:
    schema = {
        "dependencies": {"a": {"$ref": "#card"}, "b": ["c"]},
        "definitions": {"card": {"$id": "#card", "required": ["number"]}},
    }
    first = rest.register_ok("mixed", schema, "JSON")
    assert rest.register_ok("mixed", schema | {"title": "new"}, "JSON") != first
