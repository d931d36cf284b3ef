"""Decides whether a registered schema describes everything that a class writes. Pure.

After a rollback, or when a kind of job is retired, a class has fewer enum members, union branches
or optional fields than its subject's newest version. It cannot follow that version, but its records
are valid under it. Apart from such omissions, from order and from annotations, the schemas must be
equal. A type that is no union counts as a union with one branch.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from streambus_client._codecs.avro_text import avro_branches, avro_fields, named_avro_types
from streambus_client._codecs.evolution import single_values, stored_outline
from streambus_client._codecs.protobuf_widening import is_protobuf_subset

if TYPE_CHECKING:
    from streambus_client._codecs.base import Outline, Schema

_JSON_IGNORED = frozenset({
    "$comment", "$defs", "$id", "$schema", "default", "deprecated", "description",
    "discriminator", "examples", "title",
})  # fmt: skip
_AVRO_IGNORED = frozenset({"$comment", "aliases", "default", "doc"})


def is_subset(own: Schema, outline: Outline, registered: Schema) -> bool:
    """Whether a registered schema describes all values of a class with this schema and outline."""
    if own.kind != registered.kind:
        return False
    if own.kind == "PROTOBUF":
        return is_protobuf_subset(own, registered)
    if (meanings := stored_outline(registered)) is not None:
        for path, found in outline.items():
            allowed = list(single_values(meanings.get(path, [])))
            if any(each not in allowed for each in single_values(found)):
                return False
    if own.kind == "AVRO":
        return _has_avro_parts(named_avro_types(own.text), named_avro_types(registered.text))
    roots = load_json_schema(own.text), load_json_schema(registered.text)
    return _JsonSchemas(*roots).is_subset(*roots)


def _has_avro_parts(own: dict[str, Any], other: dict[str, Any]) -> bool:
    return all(_is_avro_subset(each, other.get(name)) for name, each in own.items())


def _is_avro_subset(own: Any, other: Any) -> bool:
    if isinstance(own, list) or isinstance(other, list):
        return _has_avro_parts(avro_branches(own), avro_branches(other))
    if not (isinstance(own, dict) and isinstance(other, dict)):
        return bool(own == other)
    if own.keys() - _AVRO_IGNORED != other.keys() - _AVRO_IGNORED:
        return False
    fields, other_fields = avro_fields(own), avro_fields(other)
    return (
        fields.keys() == other_fields.keys()  # a writer cannot omit a field
        and _has_avro_parts(fields, other_fields)
        and _has_avro_parts({k: own[k] for k in own.keys() - _AVRO_IGNORED - {"fields"}}, other)
    )


class _JsonSchemas:
    """Compares the parts of two JSON Schema documents."""

    def __init__(self, own_root: Any, other_root: Any) -> None:
        self._own_root, self._other_root = own_root, other_root
        self._results: dict[tuple[int, int], bool] = {}
        self._compared: list[Any] = []  # keeps the parts alive, so that their ids are not reused

    def is_subset(self, own: Any, other: Any) -> bool:
        if not (isinstance(own, dict) and isinstance(other, dict)):
            return bool(own == other)
        if (pair := (id(own), id(other))) not in self._results:
            self._compared += own, other
            count = len(self._results)
            self._results[pair] = True  # assumed while a recursive type is compared
            if not self._compare(own, other):
                while len(self._results) > count:  # these may rest on the assumption
                    self._results.popitem()
                self._results[pair] = False
        return self._results[pair]

    def _compare(self, own: dict[str, Any], other: dict[str, Any]) -> bool:
        if branches := _branches(own, self._own_root):
            return all(self.is_subset(each, other) for each in branches)
        if branches := _branches(other, self._other_root):
            return any(self.is_subset(own, each) for each in branches)
        own, other = json_keywords(own), json_keywords(other)
        return all(self._allows(key, own.get(key), other.get(key)) for key in own | other)

    def _allows(self, keyword: str, own: Any, other: Any) -> bool:
        match keyword, own, other:
            case "enum", list(), list():
                allowed = [(each, type(each) is bool) for each in other]  # in Python, True == 1
                return all((each, type(each) is bool) in allowed for each in own)
            case "required", _, list() | None:
                return set(other or ()) <= set(own or ())
            case "properties", dict(), dict():
                return all(self.is_subset(each, other.get(name)) for name, each in own.items())
            case "prefixItems", list(), list():
                return len(own) == len(other) and all(map(self.is_subset, own, other))
            case "additionalProperties" | "items" | "propertyNames", _, _:
                return own is False or self.is_subset(own, other)
        return own == other and '"$ref"' not in json.dumps(own)


def load_json_schema(text: str) -> Any:
    """Parse a JSON Schema, with the ``definitions`` of older drafts as ``$defs``."""
    root = json.loads(text)
    if not isinstance(root, dict) or "definitions" not in root or "$defs" in root:
        return root
    root["$defs"] = root.pop("definitions")
    return json.loads(json.dumps(root).replace('"$ref": "#/definitions/', '"$ref": "#/$defs/'))


def json_keywords(schema: dict[str, Any]) -> dict[str, Any]:
    """The keywords that restrict values, with ``const`` as an ``enum``."""
    kept = {key: value for key, value in schema.items() if key not in _JSON_IGNORED}
    if "const" in kept:
        kept["enum"] = [kept.pop("const")]
    return kept


def _branches(schema: dict[str, Any], root: dict[str, Any]) -> list[Any]:
    """The alternatives of a schema that is only a union or a reference; otherwise none."""
    match list(json_keywords(schema).items()):
        case [("anyOf" | "oneOf", list(branches))]:
            return branches
        case [("$ref", str(reference))]:
            if (name := reference.removeprefix("#/$defs/")) in root.get("$defs", {}):
                return [root["$defs"][name]]
    return split_types(schema)


def split_types(schema: dict[str, Any]) -> list[Any]:
    """One alternative for each type, if a schema has a list of types; otherwise none."""
    types = schema.get("type")
    return [schema | {"type": each} for each in types] if isinstance(types, list) else []
