"""Names the fields and enum members that one schema has and another lacks. Pure.

A rename looks the same as a removal beside an addition. So this module only reports the
difference, and a topic's ``on_replace`` decides.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_client._codecs.avro_text import avro_fields, named_avro_types
from streambus_client._codecs.evolution import stored_outline, walk_type
from streambus_client._codecs.protobuf import parse_file
from streambus_client._codecs.subsets import json_keywords, load_json_schema

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_client._codecs.base import Outline, Schema

_Steps = tuple[str | None, Any]


def lacking_members(own: Schema, other: Schema, *, if_replaced: bool = False) -> str:
    """List what only ``other`` has; with ``if_replaced``, only where ``own`` adds a member.

    An Avro alias or a reserved Protobuf number accounts for a former member.
    """
    ours, theirs = _members(own), _members(other)
    found: list[str] = []
    for path in sorted(ours.keys() & theirs.keys()):
        new, old = (
            {e["id"]: e["name"] for e in side[path] if "id" in e} for side in (ours, theirs)
        )
        if not if_replaced or new.keys() - old.keys():
            known = [new, *(each["former"] for each in ours[path] if "former" in each)]
            lost = (name for key, name in old.items() if not any(key in each for each in known))
            found += (f"{name} of {path}" if path else name for name in lost)
    return ", ".join(found)


def _members(schema: Schema) -> Outline:
    """By path, the ``id`` and ``name`` of each member, and the ``former`` ids."""
    if schema.kind == "PROTOBUF":
        return _protobuf_members(parse_file(schema), "")
    if schema.kind == "JSON":
        return _json_members(schema.text)
    found = _avro_members(schema.text)
    for path, types in (stored_outline(schema) or {}).items():  # Avro has no type for a Literal
        values = (value for each in types for value in each.get("values", ()))
        found.setdefault(path, []).extend(_member("member", each) for each in values)
    return found


def _member(kind: str, name: object, number: int | None = None) -> dict[str, Any]:
    return {"id": repr(name) if number is None else number, "name": f"{kind} {name!r}"}


def _json_members(text: str) -> Outline:
    root = load_json_schema(text)

    def expand(node: Any) -> Iterator[_Steps]:
        for keyword, value in json_keywords(node).items() if isinstance(node, dict) else ():
            match keyword, value:
                case "$ref", str():
                    yield "", root.get("$defs", {}).get(value.removeprefix("#/$defs/"))
                case "anyOf" | "oneOf" | "allOf" | "prefixItems", list():
                    yield from (("", each) for each in value)
                case "items" | "additionalProperties" | "propertyNames", dict():
                    yield "[]", value
                case "enum", list():
                    yield from ((None, _member("member", each)) for each in value)
                case "properties", dict():
                    for name, each in value.items():
                        yield from ((None, _member("field", name)), (f".{name}", each))

    return walk_type(root, expand)


def _avro_members(text: str) -> Outline:
    types = named_avro_types(text)

    def expand(node: Any) -> Iterator[_Steps]:
        match node:
            case str() if node in types:
                yield "", types[node]
            case list():
                yield from (("", each) for each in node)
            case {"type": "array", "items": inner} | {"type": "map", "values": inner}:
                yield "[]" if node["type"] == "array" else "{}", inner
            case {"type": "enum", "symbols": symbols}:
                yield from ((None, _member("member", each)) for each in symbols)
        for name, each in avro_fields(node).items():
            yield from ((None, _member("field", name)), (f".{name}", each["type"]))
            yield None, {"former": list(map(repr, each.get("aliases") or ()))}

    return walk_type(types[""], expand)


def _protobuf_members(scope: Any, prefix: str) -> Outline:
    found: Outline = {}
    for enum in scope.enum_type:
        found[prefix + enum.name] = [
            *(_member("member", each.name, each.number) for each in enum.value),
            *({"former": range(each.start, each.end + 1)} for each in enum.reserved_range),
        ]
    for message in scope.nested_type if prefix else scope.message_type:
        found[prefix + message.name] = [
            *(_member("field", each.name, each.number) for each in message.field),
            *({"former": range(each.start, each.end)} for each in message.reserved_range),
        ]
        found |= _protobuf_members(message, f"{prefix}{message.name}.")
    return found
