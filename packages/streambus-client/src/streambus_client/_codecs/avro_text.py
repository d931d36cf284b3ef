"""Reads the text of an Avro schema as plain JSON values, and takes it apart by name. Pure."""

from __future__ import annotations

import json
import re
from functools import partial
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

_STRING_OR_COMMENT = re.compile(r'("(?:\\.|[^"\\])*+")|//[^\r\n]*|/\*.*?\*/', re.DOTALL)
_NAMED = ("record", "error", "enum", "fixed")
_PRIMITIVE = ("null", "boolean", "int", "long", "float", "double", "bytes", "string")


def load_avro(text: str) -> Any:
    """Parse a schema. Java and the registry allow comments, and ``{"type": "Job"}`` for a name."""

    def visit(node: Any) -> Any:
        if isinstance(node, dict):
            kind = node["type"]
            if len(node) == 1 or kind not in (*_NAMED, *_PRIMITIVE, "array", "map"):
                return visit(kind)
        return _map_children(node, visit)

    return visit(json.loads(_STRING_OR_COMMENT.sub(lambda found: found[1] or " ", text)))


def named_avro_types(text: str) -> dict[str, Any]:
    """The named types of a schema, and its root as ``""``. All names become full names."""
    types: dict[str, Any] = {}

    def visit(namespace: str, node: Any) -> Any:
        if isinstance(node, str):
            return node if node in _PRIMITIVE else _full_name(namespace, node)
        if not isinstance(node, dict) or node["type"] not in _NAMED:
            return _map_children(node, partial(visit, namespace))
        node["name"] = name = _full_name(node.get("namespace", namespace), node["name"])
        if inner := name.rpartition(".")[0]:
            node.pop("namespace", None)
        types[name] = _map_children(node, partial(visit, inner))
        return name

    types[""] = visit("", load_avro(text))
    return types


def _full_name(namespace: str | None, name: str) -> str:
    return f"{namespace}.{name}" if namespace and "." not in name else name


def join_avro_types(types: dict[str, Any]) -> Any:
    """Build a schema from the result of `named_avro_types`; a type's first use defines it."""
    undefined = dict(types)

    def visit(node: Any) -> Any:
        return _map_children(undefined.pop(node, node) if isinstance(node, str) else node, visit)

    return visit(types[""])


def avro_branches(node: Any) -> dict[str, Any]:
    """The branches of a union by name or kind. Any other type is its own only branch."""
    branches = node if isinstance(node, list) else [node]
    return {each["type"] if isinstance(each, dict) else each: each for each in branches}


def avro_fields(node: Any) -> dict[str, Any]:
    """The fields of a record by name; none for any other type."""
    return {e["name"]: e for e in node.get("fields", ())} if isinstance(node, dict) else {}


def _map_children(node: Any, visit: Callable[[Any], Any]) -> Any:
    match node:
        case list():
            return list(map(visit, node))
        case {"type": "record" | "error", "fields": fields}:
            return node | {"fields": [each | {"type": visit(each["type"])} for each in fields]}
        case {"type": "array", "items": items}:
            return node | {"items": visit(items)}
        case {"type": "map", "values": values}:
            return node | {"values": visit(values)}
    return node
