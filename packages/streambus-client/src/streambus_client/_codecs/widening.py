"""Builds one schema that describes a class's records and those of registered versions. Pure.

A hotfix that is based on an older release lacks parts of the newest version, and adds its own.
So does an incompatible change, such as a renamed field. The class is compared with each version at
every *place*: a field's type, an enum, or a list of fields or messages.

The two *conflict* at a place if the class adds a member there, and also cannot read one of the
version's members. A conflict is accepted only if another version has the same place without a
conflict. For a hotfix, that is the release on which it is based. The rename of a member that a
later version added passes too, so the caller reports the members that the class lacks.

The caller checks the result against the subject's compatibility level.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from operator import eq
from typing import TYPE_CHECKING, Any

from streambus_client._codecs.avro_text import (
    avro_branches,
    avro_fields,
    join_avro_types,
    named_avro_types,
)
from streambus_client._codecs.evolution import reads, single_values, stored_outline, with_outline
from streambus_client._codecs.protobuf_widening import merge_protobuf, promote_protobuf
from streambus_client._codecs.subsets import is_subset, json_keywords, load_json_schema, split_types

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence

    from streambus_client._codecs.base import Outline, Schema

_JSON_CHILDREN = ("items", "additionalProperties", "propertyNames")


def follow_promotions(own: Schema, before: Schema, after: Schema) -> Schema:
    """Change a schema's types as one version changed those of the previous one.

    This covers the wider types that keep the encoding, such as ``int64`` for ``int32``. No union
    can hold both, but the wider type describes the bytes of the narrower one.
    """
    if own.kind == "JSON" or not own.kind == before.kind == after.kind:
        return own
    if own.kind == "PROTOBUF":
        return promote_protobuf(own, before, after)
    types = _promote_avro_by_name(*(named_avro_types(each.text) for each in (own, before, after)))
    return own._replace(text=json.dumps(join_avro_types(types)))


def _promote_avro_by_name(own: Any, before: Any, after: Any) -> dict[str, Any]:
    return {n: _promote_avro(each, before.get(n), after.get(n)) for n, each in own.items()}


def _promote_avro(own: Any, before: Any, after: Any) -> Any:
    nodes = own, before, after
    if any(isinstance(each, list) for each in nodes):
        branches = list(_promote_avro_by_name(*map(avro_branches, nodes)).values())
        return branches if isinstance(own, list) else branches[0]
    match nodes:
        case {"type": "string", "logicalType": "uuid"}, {"logicalType": "uuid"}, "string":
            return after
        case {"fields": _}, _, _:
            return own | {"fields": list(_promote_avro_by_name(*map(avro_fields, nodes)).values())}
        case dict(), dict(), dict():
            children = {key: own[key] for key in own.keys() & {"type", "items", "values"}}
            return own | _promote_avro_by_name(children, before, after)
    return own


def widen(
    own: Schema, outline: Outline | None, to_read: Sequence[Schema], versions: Iterable[Schema]
) -> tuple[Schema, Outline | None] | None:
    """Return the merged schema and its outline; None if the class is an incompatible change.

    Args:
        own: the class's schema.
        outline: the class's outline; None if the schema is not derived from a class.
        to_read: the versions whose records a new version must read, oldest first.
        versions: all versions of the subject.
    """
    merges = {}
    for each in versions:
        if each.kind == own.kind and (own.kind == "PROTOBUF" or not each.references):
            with suppress(TypeError, AttributeError):  # the registry accepts malformed keywords
                merges[each.text] = _Merge(own, outline or {}, each)
    precedents = {place for each in merges.values() for place in each.places - each.conflicts}
    if not to_read or any(each.text not in merges for each in to_read):
        return None
    if any(merges[each.text].conflicts - precedents for each in to_read):
        return None
    merged = merges[to_read[-1].text]
    for each in to_read[:-1]:
        merged = _Merge(merged.schema, merged.outline, each)
    meanings = None if outline is None else merged.outline
    wider = with_outline(merged.schema, meanings if stored_outline(to_read[-1]) else None)
    return (wider, meanings) if is_subset(own, outline or {}, wider) else None


class _Merge:
    """Merges one version. In each method, ``own`` is the class's part and ``old`` the version's.

    Attributes:
        schema: the merged schema, without an outline.
        outline: the merged outline.
        places: the places that both have.
        conflicts: the places at which they conflict.
    """

    def __init__(self, own: Schema, outline: Outline, old: Schema) -> None:
        self.places: set[str] = set()
        self.conflicts: set[str] = set()
        self._unrelated: set[str] = set()
        self._undeclared: set[str] = set()  # the field names of classes that only the version has
        if own.kind == "PROTOBUF":
            self.schema = merge_protobuf(own, old, self._members)
        else:
            merge = self._avro_document if own.kind == "AVRO" else self._json_document
            if isinstance(root := merge(own.text, old.text), dict):
                root.pop("$comment", None)
            self.schema = own._replace(text=json.dumps(root))
        self.outline = self._outline(outline, stored_outline(old) or {})

    def _members(
        self,
        place: str,
        own: Collection[Any],
        old: Collection[Any],
        can_read: Callable[[Any, Any], bool] = eq,
    ) -> list[Any]:
        """Merge one place. The class's members come first, as an Avro default requires."""
        added, lacking = [e for e in own if e not in old], [e for e in old if e not in own]
        self.places.add(place)
        if added and not all(any(can_read(new, each) for new in own) for each in lacking):
            self.conflicts.add(place)
        return [*own, *lacking]

    def _find_unrelated(
        self, own: dict[str, Any], old: dict[str, Any], fields_of: Callable[[Any], Iterable[str]]
    ) -> None:
        """Note the field names that each side uses in another class; outlines cannot tell."""
        ours, theirs = ({(n, f) for n, e in s.items() for f in fields_of(e)} for s in (own, old))
        self._unrelated = {name for _, name in ours - theirs} & {name for _, name in theirs - ours}
        self._undeclared = {name for cls, name in theirs if cls not in own}

    def _outline(self, own: Outline, old: Outline) -> Outline:
        merged = own | old
        for path in own.keys() & old.keys():
            ours, theirs = (list(single_values(each[path])) for each in (own, old))
            merged[path] = self._members(place := f"outline {path}", ours, theirs, reads)
            names = set(re.split(r"[.\[{]", path))
            # If the class reads some of the members, an undeclared class may own the others.
            reads_some = any(reads(a, b) for a in ours for b in theirs if b["type"] != "NoneType")
            if names & self._unrelated or (reads_some and names & self._undeclared):
                self.conflicts.discard(place)
        return merged

    def _avro_document(self, own_text: str, old_text: str) -> Any:
        own, old = named_avro_types(own_text), named_avro_types(old_text)
        self._find_unrelated(own, old, avro_fields)
        shared = {name: self._avro(name, own[name], old[name]) for name in own if name in old}
        return join_avro_types(own | old | shared)

    def _avro(self, place: str, own: Any, old: Any) -> Any:
        own, old = avro_branches(own), avro_branches(old)
        names = self._members(place, own, old, lambda a, b: (own[a], old[b]) == ("double", "long"))
        shared = {n: self._avro_branch(f"{place} {n}", own[n], old[n]) for n in own if n in old}
        branches = list(map((own | old | shared).get, names))
        return branches if len(branches) > 1 else branches[0]

    def _avro_branch(self, place: str, own: Any, old: Any) -> Any:
        match own:
            case {"type": "record"}:  # a writer cannot omit a field, so only the class's remain
                known = avro_fields(old)
                fields = [
                    self._avro_field(f"{place}.{name}", each, known.get(name))
                    for name, each in avro_fields(own).items()
                ]
                return old | {"fields": fields}
            case {"type": "enum"}:
                return old | {"symbols": self._members(place, own["symbols"], old["symbols"])}
            case {"type": "array" | "map"}:
                key = "items" if own["type"] == "array" else "values"
                return old | {key: self._avro(place, own[key], old[key])}
        return own if own == "string" else old  # a string can also hold a UUID

    def _avro_field(self, place: str, own: Any, old: Any) -> Any:
        if old is not None:
            return own | {"type": self._avro(place, own["type"], old["type"])}
        if "default" in own:
            return own
        self.conflicts.add(place)  # the field is required, and the version's records lack it
        branches = {"null": "null"} | avro_branches(own["type"])
        return own | {"type": list(branches.values()), "default": None}

    def _json_document(self, own_text: str, old_text: str) -> Any:
        own, old = load_json_schema(own_text), load_json_schema(old_text)
        if ("properties" in own) != ("properties" in old):  # one class, and a union of classes
            own, old = _as_reference(own), _as_reference(old)
        own_types, old_types = own.pop("$defs", {}), old.pop("$defs", {})
        self._find_unrelated(own_types, old_types, lambda each: each.get("properties", ()))
        types = self._json_by_name("", own_types, old_types)
        dialect = {"$schema": old["$schema"]} if "$schema" in old else {}
        root = self._json(f".{own.get('title', '')}", own, old)
        return dialect | root | ({"$defs": types} if types else {})

    def _json_by_name(self, place: str, own: dict[str, Any], old: dict[str, Any]) -> dict[str, Any]:
        return own | {n: self._json(f"{place}.{n}", own.get(n), each) for n, each in old.items()}

    def _json(self, place: str, own: Any, old: Any) -> Any:
        if not (isinstance(own, dict) and isinstance(old, dict)):
            return old
        if "$ref" in own and old.get("$ref", own["$ref"]) != own["$ref"]:
            self._unrelated.clear()  # the two classes' fields are the same ones
            self._undeclared.clear()
            return old  # JSON stores no class names, so a renamed class may still fit
        ours, theirs = _json_branches(own), _json_branches(old)
        names = self._members(place, ours, theirs, lambda a, b: _json_reads(ours[a], theirs[b]))
        shared = {
            n: self._json_branch(f"{place} {n}", ours[n], theirs[n]) for n in ours if n in theirs
        }
        if own == old:
            return old
        branches = [(ours | theirs | shared)[name] for name in names]
        notes = {key: old[key] for key in ("title", "description", "default") if key in old}
        # Not oneOf: the branches of two classes may overlap.
        return notes | ({"anyOf": branches} if len(branches) > 1 else branches[0])

    def _json_branch(self, place: str, own: Any, old: Any) -> Any:
        merged = dict(old)
        if all(enums := [json_keywords(each).get("enum", ()) for each in (own, old)]):
            merged.pop("const", None)
            merged["enum"] = self._members(place, enums[0], enums[1])
        if "properties" in own and "properties" in old:
            fields = self._json_by_name(place, own["properties"], old["properties"])
            names = self._members(place, own["properties"], old["properties"])
            merged["properties"] = {name: fields[name] for name in names}
            optional = {
                n for e in (own, old) for n in {*e["properties"]} - {*e.get("required", ())}
            }
            merged["required"] = [name for name in names if name not in optional]
            if not merged["required"] and "required" not in own:  # draft 4 forbids an empty list
                del merged["required"]
        for key in old.keys() & _JSON_CHILDREN:
            merged[key] = self._json(f"{place} {key}", own.get(key), old[key])
        return merged


def _json_branches(node: Any) -> dict[str, Any]:
    """The alternatives of a schema, each named after its reference, or its type and constraints."""
    branches: dict[str, Any] = {}
    for each in (pending := [node]):
        if inner := each.get("anyOf") or each.get("oneOf") or split_types(each):
            pending += inner
            continue
        keywords = json_keywords(each)
        keys = keywords.keys() - {"properties", "required", *_JSON_CHILDREN}
        name = json.dumps({key: key == "enum" or keywords[key] for key in sorted(keys)})
        while name in branches:  # as in list[int] | list[str]
            name += "+"
        branches[name] = each
    return branches


def _json_reads(own: Any, old: Any) -> bool:
    """Whether an alternative is another one with fewer or looser constraints."""

    def is_implied(keyword: str, new: Any, before: Any) -> bool:
        bound = keyword.removeprefix("exclusive").lower()[:3]
        if bound in ("min", "max") and before is not None:
            return bool(new <= before if bound == "min" else new >= before)
        return new == before or (keyword, new, before) == ("type", "number", "integer")

    # A string without a format can be a dataclass's datetime, so a format must stay.
    keys = {"format", "contentEncoding", *json_keywords(own)}
    return all(is_implied(key, json_keywords(own).get(key), old.get(key)) for key in keys)


def _as_reference(root: dict[str, Any]) -> dict[str, Any]:
    """Move the class at the root of a JSON Schema to its definitions, where a union has it."""
    if "properties" not in root or not (name := root.get("title", "")).isidentifier():
        return root
    body = {key: each for key, each in root.items() if not key.startswith("$")}
    dialect = {"$schema": root["$schema"]} if "$schema" in root else {}
    definitions = {name: body} | root.get("$defs", {})
    return dialect | {"anyOf": [{"$ref": f"#/$defs/{name}"}], "$defs": definitions}
