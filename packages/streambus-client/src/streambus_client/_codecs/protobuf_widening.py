"""Compares and merges the files of Protobuf classes, for `subsets` and `widening`. Pure."""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING, Any

from streambus_client._codecs.protobuf import parse_file

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from streambus_client._codecs.base import Schema

    _Compare = Callable[[str, Collection[Any], Collection[Any]], object]

_PROMOTIONS = {
    "TYPE_BOOL": ("TYPE_INT32", "TYPE_INT64", "TYPE_UINT32", "TYPE_UINT64"),
    "TYPE_INT32": ("TYPE_INT64",),
    "TYPE_SINT32": ("TYPE_SINT64",),
    "TYPE_STRING": ("TYPE_BYTES",),
    "TYPE_UINT32": ("TYPE_INT64", "TYPE_UINT64"),
}
"""The types that read the bytes of a type as the same values."""


def is_protobuf_subset(own: Schema, registered: Schema) -> bool:
    """Whether a registered file and its imports have all messages, fields and enum values."""
    file, other, imports = parse_file(own), parse_file(registered), dict(registered.references)
    return (
        (file.package, file.syntax or "proto2") == (other.package, other.syntax or "proto2")
        and _has_types(file, other)
        and all(n in imports and is_protobuf_subset(e, imports[n]) for n, e in own.references)
    )


def _has_types(own: Any, other: Any) -> bool:
    def values(scope: Any) -> set[tuple[str, str, int]]:
        return {(enum.name, e.name, e.number) for enum in scope.enum_type for e in enum.value}

    known = {each.name: each for each in _messages(other)}
    return values(own) <= values(other) and all(
        e.name in known and _has_fields(e, known[e.name]) and _has_types(e, known[e.name])
        for e in _messages(own)
    )


def _has_fields(own: Any, other: Any) -> bool:
    def meaning(field: Any) -> tuple[Any, ...]:
        kind = field.type, field.type_name, field.label, field.proto3_optional
        return field.number, field.name, field.default_value, kind

    required = {meaning(each) for each in other.field if each.label == each.LABEL_REQUIRED}
    if not required <= set(map(meaning, own.field)) <= set(map(meaning, other.field)):
        return False
    # Fields that the class can set together must not share a oneof.
    own_oneofs, oneofs = _oneofs(own), _oneofs(other)
    numbers = [each.number for each in own.field if each.number in oneofs]
    pairs = {(oneofs[each], own_oneofs.get(each, each)) for each in numbers}
    return len(pairs) == len(dict(pairs))


def promote_protobuf(own: Schema, before: Schema, after: Schema) -> Schema:
    """Give each field the wider type that replaced its type between two versions."""
    file, older, newer = parse_file(own), dict(before.references), dict(after.references)
    old, new = _fields(parse_file(before)), _fields(parse_file(after))
    for key, field in _fields(file).items():
        if key in old and key in new and old[key].type == field.type:
            name_of = field.Type.Name
            if name_of(new[key].type) in _PROMOTIONS.get(name_of(field.type), ()):
                field.type = new[key].type
    imports = tuple(
        (name, promote_protobuf(each, older.get(name, each), newer.get(name, each)))
        for name, each in own.references
    )
    return own._replace(text=_text(file), references=imports)


def _fields(scope: Any, *path: str) -> dict[tuple[Any, ...], Any]:
    """The fields of all messages, by the message's path and the field's number."""
    found = {(*path, each.number): each for each in getattr(scope, "field", ())}
    for message in _messages(scope):
        found |= _fields(message, *path, message.name)
    return found


def _text(file: Any) -> str:
    return base64.b64encode(file.SerializeToString()).decode()


def merge_protobuf(own: Schema, old: Schema, compare: _Compare, place: str = "") -> Schema:
    """Add what a class's file lacks; ``compare`` receives each place with both sides' members."""
    file, other = parse_file(own), parse_file(old)
    file.dependency.extend([each for each in other.dependency if each not in file.dependency])
    _merge_types(file, other, place, compare)
    imports = dict(own.references + old.references)
    for name, each in own.references:
        if each is not imports[name]:
            merged = merge_protobuf(each, imports[name], compare, name)
            if not is_protobuf_subset(each, imports[name]):
                imports[name] = merged
    return own._replace(text=_text(file), references=tuple(imports.items()))


def _merge_types(own: Any, old: Any, place: str, compare: _Compare) -> None:
    known, enums = {each.name: each for each in _messages(own)}, {e.name for e in own.enum_type}
    compare(f"{place} messages", known, [each.name for each in _messages(old)])
    own.enum_type.extend(each for each in old.enum_type if each.name not in enums)
    for each in _messages(old):
        if (message := known.get(each.name)) is None:
            _messages(own).append(each)
            continue
        inner = f"{place}.{each.name}"
        compare(inner, [e.number for e in message.field], [e.number for e in each.field])
        _merge_fields(message, each)
        _merge_types(message, each, inner, compare)


def _merge_fields(own: Any, old: Any) -> None:
    numbers, oneofs = {each.number for each in own.field}, _oneofs(old) | _oneofs(own)
    own.field.extend(each for each in old.field if each.number not in numbers)
    # A oneof's fields must be adjacent, and the oneofs that stand for ``optional`` come last.
    own.field.sort(key=lambda each: (each.proto3_optional, oneofs.get(each.number, "")))
    for name in ("oneof_decl", "reserved_range", "reserved_name"):
        own.ClearField(name)
    indexes: dict[str, int] = {}
    for field in own.field:
        if oneof := f"_{field.name}" if field.proto3_optional else oneofs.get(field.number):
            field.oneof_index = indexes.setdefault(oneof, len(indexes))
    for name in indexes:
        own.oneof_decl.add(name=name)


def _messages(scope: Any) -> Any:
    return scope.message_type if hasattr(scope, "message_type") else scope.nested_type


def _oneofs(message: Any) -> dict[int, str]:
    """The name of each field's declared oneof, by field number."""
    fields = (e for e in message.field if e.HasField("oneof_index") and not e.proto3_optional)
    return {each.number: message.oneof_decl[each.oneof_index].name for each in fields}
