"""Decides whether a registered schema describes everything that a class writes. Pure.

After a rollback, or when a kind of job is retired, a class has fewer enum members, union branches
or optional fields than its subject's newest version. It cannot follow that version, but its records
are valid under it. Apart from such omissions and from annotations, the schemas must be equal.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from streambus_client._codecs.evolution import single_values, stored_outline

if TYPE_CHECKING:
    from streambus_client._codecs.base import Schema

_JSON_IGNORED = frozenset({
    "$comment", "$defs", "$schema", "default", "deprecated", "description", "discriminator",
    "examples", "title",
})  # fmt: skip
_AVRO_IGNORED = frozenset({"$comment", "default", "doc"})


def is_subset(own: Schema, registered: Schema) -> bool:
    """Whether the bytes of a derived schema have the same meaning under a registered one."""
    if own.kind != registered.kind:
        return False
    if (meanings := stored_outline(registered)) is not None:
        for path, found in (stored_outline(own) or {}).items():
            allowed = list(single_values(meanings.get(path, [])))
            if any(each not in allowed for each in single_values(found)):
                return False
    roots = json.loads(own.text), json.loads(registered.text)
    if own.kind != "AVRO":
        return _JsonSchemas(*roots).is_subset(*roots)
    own_types, other_types = map(named_avro_types, roots)
    return all(_is_avro_subset(each, other_types.get(name)) for name, each in own_types.items())


def named_avro_types(root: Any) -> dict[str, Any]:
    """The named types of a schema, and its root as ``""``. They refer to each other by name."""
    types: dict[str, Any] = {}

    def visit(node: Any) -> Any:
        if isinstance(node, list):
            return list(map(visit, node))
        if not isinstance(node, dict):
            return node
        node = node | {
            k: visit(node[k]) for k in ("fields", "type", "items", "values") if k in node
        }
        if node.get("type") not in ("record", "enum", "fixed"):
            return node
        types[node["name"]] = node
        return node["name"]

    types[""] = visit(root)
    return types


def _is_avro_subset(own: Any, other: Any, key: str = "") -> bool:
    if isinstance(own, dict) and isinstance(other, dict):
        keys = (own.keys() | other.keys()) - _AVRO_IGNORED
        return all(_is_avro_subset(own.get(each), other.get(each), each) for each in keys)
    if isinstance(own, list) and isinstance(other, list):
        # Symbols and branches are written as their indexes, so only the last ones may be missing.
        fits = len(own) == len(other) if key == "fields" else len(own) <= len(other)
        return fits and all(map(_is_avro_subset, own, other))
    return bool(own == other)


class _JsonSchemas:
    """Compares the parts of two JSON Schema documents."""

    def __init__(self, own_root: Any, other_root: Any) -> None:
        self._own_root, self._other_root = own_root, other_root
        self._results: dict[tuple[int, int], bool] = {}

    def is_subset(self, own: Any, other: Any) -> bool:
        if not (isinstance(own, dict) and isinstance(other, dict)):
            return bool(own == other)
        if (pair := (id(own), id(other))) not in self._results:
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
                return all(each in other for each in own)
            case "required", _, list() | None:
                return set(other or ()) <= set(own or ())
            case "properties", dict(), dict():
                return all(self.is_subset(each, other.get(name)) for name, each in own.items())
            case "prefixItems", list(), list():
                return len(own) == len(other) and all(map(self.is_subset, own, other))
            case "additionalProperties" | "items" | "propertyNames", _, _:
                return own is False or self.is_subset(own, other)
        return own == other and '"$ref"' not in json.dumps(own)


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
            return [root.get("$defs", {}).get(reference.removeprefix("#/$defs/"))]
    return []
