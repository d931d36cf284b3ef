"""Finds the changes of a class that the registry accepts, although they misread old records.

The registry compares encodings, as Confluent's does: a date and a UUID are both JSON strings. An
*outline* lists what each field means. A derived schema carries the outline of its class; for any
other schema, its formats and logical types give a partial one.
"""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Set
from decimal import Decimal
from enum import Enum
from itertools import permutations
from typing import TYPE_CHECKING, Any, Literal, get_args, get_origin

from streambus_client._codecs.annotations import alternatives, attributes_of, has_attributes
from streambus_client._codecs.subclasses import unfrozen

if TYPE_CHECKING:
    from streambus_client._codecs.avro_types import AvroType
    from streambus_client._codecs.base import Outline, Schema

_Found = Iterator[tuple[str | None, Any]]
"""Pairs of a step and the type that it leads to, or of None and an alternative."""

_MARK = "streambus.outline.v1 "
_CLASS = re.compile("\0[^\0]*\0")
"""A partial outline lists each field twice. In the second path, each name has its class's name."""
_TYPES_MAX = 2000
"""Bounds the outline of classes that refer to each other. The deepest fields are left out."""
_LIMITS = {
    "ge": 1, "gt": 1, "min_length": 1, "le": -1, "lt": -1, "max_length": -1, "max_digits": -1,
    "decimal_places": -1, "multiple_of": 0, "pattern": 0, "tz": 0, "uuid_version": 0,
}  # fmt: skip
"""1 if a larger limit is stricter, -1 if a smaller one is, and 0 if any other one may be."""
_READ_AS = {
    "str": ("bytes", "UTF-8 bytes"), "UTF-8 bytes": ("str",), "base64 bytes": ("base64url bytes",),
    "bytes": (), "base64url bytes": (), "int": ("float",), "float": (),
    "date": ("str",), "datetime": ("str",), "local datetime": (), "time": ("str",),
    "timedelta": ("str",), "UUID": ("str",), "Decimal": ("str",), "set": ("list",), "list": (),
    "int32": ("int64", "enum"), "uint32": ("int64", "uint64"), "sint32": ("sint64",),
    "enum": ("int32", "int64"), "bool": ("int32", "int64", "uint32", "uint64"), "int64": (),
    "uint64": (), "sint64": (), "fixed32": (), "fixed64": (), "sfixed32": (), "sfixed64": (),
    "string": ("bytes",),
}  # fmt: skip
"""The other types that read all values of a type. The registry alone judges unlisted types."""
_FORMATS = {
    "date": "date", "date-time": "datetime", "time": "time", "duration": "timedelta",
    "uuid": "UUID", "decimal": "Decimal", "binary": "UTF-8 bytes", "base64": "base64 bytes",
    "base64url": "base64url bytes", None: "str",
}  # fmt: skip
_AVRO_TYPES = {
    "string": "str", "bytes": "bytes", "fixed": "bytes", "int": "int", "long": "int",
    "float": "float", "double": "float", "date": "date", "uuid": "UUID", "decimal": "Decimal",
    "time-millis": "time", "time-micros": "time", "timestamp-millis": "datetime",
    "timestamp-micros": "datetime", "local-timestamp-millis": "local datetime",
    "local-timestamp-micros": "local datetime",
}  # fmt: skip
_PYDANTIC_TYPES = {
    "AwareDatetime": {"type": "datetime", "tz": True},
    "NaiveDatetime": {"type": "datetime", "tz": False},
}


def with_outline(schema: Schema, outline: Outline | None) -> Schema:
    """Add an outline to a schema as a comment, if the schema has room for one."""
    parsed = json.loads(schema.text) if outline else None
    if not isinstance(parsed, dict) or "$comment" in parsed:
        return schema
    brief = {
        path: [each if len(each) > 1 else each["type"] for each in found]
        for path, found in (outline or {}).items()
    }
    comment = _MARK + json.dumps(brief, separators=(",", ":"))
    return schema._replace(text=json.dumps(parsed | {"$comment": comment}))


def stored_outline(schema: Schema) -> Outline | None:
    """The outline that `with_outline` added, if it is intact."""
    try:
        brief = json.loads(json.loads(schema.text)["$comment"].partition(_MARK)[2])
        return {
            path: [{"type": e} if isinstance(e, str) else e | {"type": e["type"]} for e in found]
            for path, found in brief.items()
        }
    except ValueError, LookupError, TypeError, AttributeError:
        return None


def misread_fields(
    old: Schema, new: Schema, declared: Outline | None, outline_of: Callable[[Schema], Outline]
) -> Iterator[str]:
    """Describe each field whose old values the new type may refuse or misread.

    Args:
        old: a registered version.
        new: the schema to register.
        declared: the outline of the class that ``new`` is derived from, if it is derived.
        outline_of: gives the partial outline of a schema.
    """
    before, after = stored_outline(old), declared
    if before is None or after is None:
        visible = outline_of(new)
        before = {
            path: [each for each in found if each not in visible.get(path, ())]
            for path, found in outline_of(old).items()
            if not _CLASS.search(path)
        }
        after = visible | {
            path: [{"type": each["type"]} for each in found]
            for path, found in (declared or {}).items()
        }
    return _misread(before, after)


def misread_shared_fields(
    old: Schema, new: Schema, declared: Outline, outline_of: Callable[[Schema], Outline]
) -> Iterator[str]:
    """Like `misread_fields`, where another class of a union has a field's name and former type."""
    stored, before, after = stored_outline(old) or {}, {}, outline_of(new)
    for path, found in outline_of(old).items():
        shared = declared.get(plain := _CLASS.sub("", path), [])
        # A format can be a mere annotation of a str.
        is_declared = {e["type"] for e in after.get(path, ())} <= {e["type"] for e in shared}
        if plain != path and shared != stored.get(plain) and is_declared:
            before[path] = [each for each in found if any(reads(e, each) for e in shared)]
    return _misread(before, after)


def _misread(before: Outline, after: Outline) -> Iterator[str]:
    for path, found in before.items():
        for each in single_values(found) if path in after else ():
            if not any(reads(other, each) for other in after[path]):
                now = " or ".join(map(_describe, after[path]))
                subject = f"field {_CLASS.sub('', path)}" if path else "the value"
                yield f"{subject} was {_describe(each)}, and is now {now}"
                break


def unknown_members(written: Outline, declared: Outline) -> Iterator[tuple[str, Any]]:
    """Yield the path and value of each enum or ``Literal`` member that only the writer has."""
    for path in written.keys() & declared.keys():
        for each in single_values(written[path]):
            if "values" in each and not any(reads(other, each) for other in declared[path]):
                yield path, each["values"][0]


def may_hide_change(written: Outline, declared: Outline) -> bool:
    """Whether a field differs, and has alternatives that overlap.

    The classes of a union share a path if they use one field name. An outline does not tell which
    class has which alternative, so one class's values can hide that another has gained them.
    """
    return any(
        value["type"] in _READ_AS and reads(one, value)
        for path in written.keys() & declared.keys()
        if written[path] != declared[path]
        for outline in (written, declared)
        for one, other in permutations(outline[path], 2)
        for value in single_values([other])
    )


def single_values(found: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yield a field's alternatives, with one for each enum or ``Literal`` member."""
    for each in found:
        yield from [each | {"values": [one]} for one in each.get("values", ())] or [each]


def reads(new: dict[str, Any], old: dict[str, Any]) -> bool:
    """Whether an alternative of an outline reads all values of one from `single_values`."""
    if old["type"] not in _READ_AS:
        return True
    if new["type"] == "Any":
        return "bytes" not in old["type"]
    if new["type"] not in (old["type"], *_READ_AS[old["type"]]):
        return False
    if "values" in old:
        return old["values"][0] in new.get("values", old["values"])
    return "values" not in new and all(_implied(key, new[key], old) for key in new.keys() & _LIMITS)


def _implied(key: str, limit: Any, old: dict[str, Any]) -> bool:
    """Whether the old limits imply a new one."""
    before = old.get(key, old.get({"ge": "gt", "le": "lt"}.get(key, key)))
    if _LIMITS[key] and isinstance(before, int | float) and isinstance(limit, int | float):
        return (before - limit) * _LIMITS[key] >= 0
    return bool(before == limit)


def _describe(alternative: dict[str, Any]) -> str:
    limits = ", ".join(f"{key}={each}" for key, each in alternative.items() if key != "type")
    return f"{alternative['type']} ({limits})" if limits else str(alternative["type"])


def walk_type(root: Any, expand: Callable[[Any], _Found]) -> Outline:
    """Walk a type breadth first, without following recursion."""
    outline: Outline = {}
    pending: deque[tuple[str, Any, tuple[Any, ...]]] = deque([("", root, ())])
    for _ in range(_TYPES_MAX):
        if not pending:
            break
        path, node, parents = pending.popleft()
        for step, found in expand(node):
            if step is None:
                for key in (_CLASS.sub("", path), path):
                    if found not in outline.setdefault(key, []):
                        outline[key].append(found)
            elif not any(found is each for each in parents):
                pending.append(((path + step).removeprefix("."), found, (*parents, node)))
    unfinished = {key for path, _, _ in pending for key in (_CLASS.sub("", path), path)}
    return {path: found for path, found in outline.items() if path not in unfinished}


def class_outline(annotation: Any, encodings: Outline) -> Outline:
    """The outline of a type; ``encodings`` is that of its schema, with the encoding of bytes."""
    outline = walk_type(annotation, _expand_annotation)
    for path, found in outline.items():
        stored = [each["type"] for each in encodings.get(path, ()) if "bytes" in each["type"]]
        for each in found:
            if stored and (each["type"] == "bytes" or len(found) == 1):
                each["type"] = stored[0]
    return outline


def _expand_annotation(annotation: Any) -> _Found:
    for member, metadata in alternatives(annotation):
        cls, arguments = get_origin(member) or member, get_args(member)
        limits = dict(_limits(metadata))
        if cls is Literal or (isinstance(cls, type) and issubclass(cls, Enum)):
            values = [
                each.value if isinstance(each, Enum) else each for each in arguments or member
            ]
            # Flags and enums with a fallback accept more than their members.
            is_open = not arguments and member._missing_.__qualname__ != "Enum._missing_"
            for kind in dict.fromkeys(map(type, values)):
                listed = sorted(_plain(each) for each in values if type(each) is kind)
                yield None, {"type": kind.__name__} | ({} if is_open else {"values": listed})
        elif not isinstance(cls, type) or cls is object:
            yield None, {"type": "Any"}
        elif getattr(cls, "__pydantic_root_model__", False):
            yield "", attributes_of(cls)["root"].annotation
        elif has_attributes(cls):
            for each in attributes_of(cls).values():
                yield f".{each.stored_name}", each.annotation
        elif issubclass(cls, bytes | bytearray | memoryview):
            yield None, {"type": "bytes", **limits}
        elif issubclass(cls, Mapping):
            yield from zip(("{key}", "{}"), arguments or (str, Any), strict=False)
        elif issubclass(cls, Collection) and not issubclass(cls, str):
            yield None, {"type": "set" if issubclass(cls, Set) else "list", **limits}
            yield from (("[]", each) for each in arguments if each is not ...)
        else:
            yield (
                None,
                {"type": unfrozen(cls).__name__, **_PYDANTIC_TYPES.get(cls.__name__, {}), **limits},
            )


def _limits(metadata: Iterable[Any]) -> Iterator[tuple[str, Any]]:
    for each in metadata:
        yield from _limits(getattr(each, "metadata", None) or ())  # pydantic's Field
        for key in _LIMITS:
            if (limit := getattr(each, key, None)) is not None:
                yield key, _plain(limit)


def _plain(value: Any) -> Any:
    if isinstance(value, Decimal):
        return float(value)
    return value if isinstance(value, int | float) else str(value)


def json_outline(schema: Schema) -> Outline:
    """The meanings of the strings in a JSON Schema."""
    root = json.loads(schema.text)

    def expand(node: Any) -> _Found:
        if not isinstance(node, dict):
            return
        match str(node.get("$ref")).split("/"):
            case ["#", "$defs" | "definitions" as section, name]:
                yield "", root.get(section, {}).get(name)
        for key, step in (("anyOf", ""), ("oneOf", ""), ("allOf", ""), ("prefixItems", "[]")):
            yield from ((step, each) for each in node.get(key, ()))
        for key, step in (("items", "[]"), ("additionalProperties", "{}")):
            if node.get(key):
                yield step, node[key]
        for name, each in node.get("properties", {}).items():
            yield f".{name}\0{node.get('title')}\0", each
        if "string" in node.get("type", ()):
            meaning = node.get("contentEncoding", node.get("format"))
            yield None, {"type": _FORMATS.get(meaning, meaning)}

    return walk_type(root, expand)


def avro_outline(root: AvroType) -> Outline:
    """The meanings of the scalars in an Avro schema."""

    def expand(node: AvroType) -> _Found:
        step = {"array": "[]", "map": "{}"}.get(node.kind, "")
        yield from ((step, each) for each in node.members)
        yield from ((f".{name}\0{node.name}\0", each) for name, each in node.fields.items())
        if node.kind in _AVRO_TYPES:
            logical = _AVRO_TYPES.get(node.spec.get("logicalType", ""))
            yield None, {"type": logical or _AVRO_TYPES[node.kind]}

    return walk_type(root, expand)
