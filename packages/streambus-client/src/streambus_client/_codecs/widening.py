"""Widens a registered schema, so that it also describes the records of a class. Pure.

After a rollback, a class may lack some parts of the newest version and add others. The widened
version keeps its types and constraints, and gains the class's fields, enum members and union
branches. Avro writes by position, so there it has only the class's fields, and lists the class's
members first. The caller checks the result against the subject's compatibility level.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from streambus_client._codecs.evolution import single_values, stored_outline, with_outline
from streambus_client._codecs.subsets import is_subset, json_keywords, named_avro_types

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from streambus_client._codecs.base import Outline, Schema


def widened_versions(own: Schema, versions: Iterable[Schema]) -> list[Schema]:
    """Widen each version for a derived schema, and return those that then describe its records.

    A class that replaces a member of every version has renamed that member, and gets no result.
    After a rollback, there is a version from before the member was added.
    """
    widenings = []
    for version in (each for each in versions if each.kind == own.kind):
        with suppress(TypeError, AttributeError):  # the registry accepts some malformed keywords
            widenings.append(_Widening(own, version))
    usable = [each for each in widenings if is_subset(own, each.schema)]
    return [] if all(each.replaces for each in usable) else [each.schema for each in usable]


class _Widening:
    """Widens one version. In each method, ``own`` is the class's part and ``old`` the version's.

    Attributes:
        schema: the widened version.
        replaces: whether the class both lacks and adds members of one enum, union or JSON object.
    """

    def __init__(self, own: Schema, old: Schema) -> None:
        self.replaces = False
        widen = self._avro if own.kind == "AVRO" else self._json_document
        root = widen(json.loads(own.text), json.loads(old.text))
        if outline := stored_outline(old):
            outline = self._outline(stored_outline(own) or {}, outline)
        if isinstance(root, dict):
            root.pop("$comment", None)
        self.schema = with_outline(old._replace(text=json.dumps(root)), outline)

    def _members(self, own: Collection[Any], old: Collection[Any]) -> list[Any]:
        lacking = [each for each in old if each not in own]
        self.replaces |= bool(lacking) and any(each not in old for each in own)
        return [*own, *lacking]

    def _branches(self, own: Collection[str], old: Collection[str], named: set[str]) -> list[str]:
        """Merge two unions, unless a type changes, as from ``int | None`` to ``str | None``."""
        added, lacking = {*own} - {*old}, {*old} - {*own}
        if added and lacking and (len(own) == len(old) == 1 or (added | lacking) - named):
            return list(old)
        return self._members(own, old)

    def _outline(self, own: Outline, old: Outline) -> Outline:
        merged = own | old
        for path in own.keys() & old.keys():
            sides = [list(single_values(each[path])) for each in (own, old)]
            types = [{str(each | {"values": "values" in each}) for each in side} for side in sides]
            if types[0] <= types[1] or types[0] >= types[1]:
                merged[path] = self._members(*sides)
        return merged

    def _avro(self, own_root: Any, old_root: Any) -> Any:
        own_types = named_avro_types(own_root)
        undefined = own_types | named_avro_types(old_root)
        named = set(undefined)

        def widen(own: Any, old: Any) -> Any:
            if isinstance(own, list) or isinstance(old, list):
                own, old = _avro_branches(own), _avro_branches(old)
                names = self._branches(own, old, named)
                return [widen((old | own)[name], (own | old)[name]) for name in names]
            if isinstance(old, str) and old in undefined:  # the first use defines a named type
                own, old = own_types.get(old), undefined.pop(old)
            if not isinstance(old, dict):
                return old
            if not isinstance(own, dict) or own["type"] != old["type"]:
                own = old
            if old["type"] == "record":
                types = {each["name"]: each["type"] for each in own["fields"] + old["fields"]}
                fields = [e | {"type": widen(e["type"], types[e["name"]])} for e in own["fields"]]
                return old | {"fields": fields}
            if old["type"] == "enum":
                return old | {"symbols": self._members(own["symbols"], old["symbols"])}
            return old | {k: widen(own[k], old[k]) for k in {"items", "values"} & {*own} & {*old}}

        return widen(own_types[""], undefined[""])

    def _json_document(self, own: Any, old: Any) -> Any:
        if not isinstance(old, dict):
            return old
        if ("properties" in own) != ("properties" in old):  # one class, and a union of classes
            own, old = _as_reference(own), _as_reference(old)
        definitions = self._json_by_name(own.pop("$defs", {}), old.pop("$defs", {}))
        dialect = {"$schema": old["$schema"]} if "$schema" in old else {}
        return dialect | self._json(own, old) | ({"$defs": definitions} if definitions else {})

    def _json_by_name(self, own: dict[str, Any], old: dict[str, Any]) -> dict[str, Any]:
        return own | {name: self._json(own.get(name), each) for name, each in old.items()}

    def _json(self, own: Any, old: Any) -> Any:
        if not (isinstance(own, dict) and isinstance(old, dict)) or own == old:
            return old
        if (own | old).keys() & {"anyOf", "oneOf"}:
            return self._json_union(own, old)
        merged = dict(old)
        if all(enums := [json_keywords(each).get("enum", ()) for each in (own, old)]):
            merged.pop("const", None)
            merged["enum"] = self._members(*enums)
        if "properties" in own and "properties" in old:
            fields = self._json_by_name(own["properties"], old["properties"])
            names = self._members(own["properties"], old["properties"])
            merged["properties"] = {name: fields[name] for name in names}
            added = [each for each in own.get("required", ()) if each not in old["properties"]]
            merged["required"] = list(dict.fromkeys([*old.get("required", ()), *added]))
        for key in old.keys() & {"items", "additionalProperties", "propertyNames"}:
            merged[key] = self._json(own.get(key), old[key])
        return merged

    def _json_union(self, own: dict[str, Any], old: dict[str, Any]) -> dict[str, Any]:
        own_branches, old_branches = dict(_json_branches(own)), _json_branches(old)
        known = dict(old_branches)
        named = {name for name in own_branches | known if name.startswith("#")}
        names = self._branches(own_branches, known, named)
        branches = [self._json(own_branches.get(name), each) for name, each in old_branches]
        branches += [own_branches[name] for name in names if name not in known]
        notes = {key: old[key] for key in ("title", "description", "default") if key in old}
        return notes | {"anyOf": branches}  # not oneOf: the branches of two classes may overlap


def _avro_branches(node: Any) -> dict[str, Any]:
    branches = node if isinstance(node, list) else [node]
    return {str(each["type"] if isinstance(each, dict) else each): each for each in branches}


def _json_branches(node: Any) -> list[tuple[str, Any]]:
    """The alternatives of a schema, each with its reference or its type as a name."""
    if not isinstance(node, dict):
        return [(str(node), node)]
    if branches := node.get("anyOf") or node.get("oneOf"):
        return [each for branch in branches for each in _json_branches(branch)]
    return [(node.get("$ref") or f"{node.get('type')} {node.get('format')}", node)]


def _as_reference(root: dict[str, Any]) -> dict[str, Any]:
    """Move the class at the root of a JSON Schema to its definitions, where a union has it."""
    if "properties" not in root or not (name := root.get("title", "")).isidentifier():
        return root
    body = {key: each for key, each in root.items() if not key.startswith("$")}
    dialect = {"$schema": root["$schema"]} if "$schema" in root else {}
    definitions = {name: body} | root.get("$defs", {})
    return dialect | {"anyOf": [{"$ref": f"#/$defs/{name}"}], "$defs": definitions}
