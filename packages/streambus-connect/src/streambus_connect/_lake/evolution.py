"""Combines a destination's columns with declared types and with writers' schemas. Pure.

Rules:
    1. A writer's schema types only new fields, and adds digits to the decimals that it has typed.
    2. A stored text column keeps its encoding, so that it never has both ``ok`` and ``"ok"``.
    3. Parquet files are never rewritten. A declared type that readers cannot combine with the
       stored one gets a column of its own.
"""

from __future__ import annotations

from itertools import count
from typing import TYPE_CHECKING, Any, TypeAlias

import pyarrow as pa

from streambus_connect._lake.scalars import (
    Mark,
    declared_field,
    is_from_schema,
    mark_of,
    moved,
    source_of,
)
from streambus_connect.errors import ConfigError, InvalidRecordError

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Mapping

FieldPath: TypeAlias = tuple[str, ...]
"""The names that lead to a field. ``[]`` stands for the items of a list or map."""

FIELDS_MAX, DEPTH_MAX = 5000, 16
_INTEGER_DIGITS = {pa.int32(): 10, pa.int64(): 19}


def dotted(path: FieldPath) -> str:
    """A path as the setting ``columns`` spells it."""
    return ".".join(each for each in path if each != "[]")


def _item(kind: Any) -> Any:
    """The type of a list's items or a map's values; None for other types."""
    if pa.types.is_map(kind):
        return kind.item_type
    return kind.value_type if pa.types.is_list(kind) else None


def _with_item(kind: Any, item: Any) -> Any:
    if pa.types.is_map(kind):
        return pa.map_(kind.key_field, kind.item_field.with_type(item))
    return pa.list_(kind.value_field.with_type(item))


def innermost(kind: Any) -> Any:
    """A type without the lists and maps around it."""
    return kind if (item := _item(kind)) is None else innermost(item)


def walk(kind: Any, path: FieldPath = ()) -> Iterator[tuple[FieldPath, Any]]:
    """Yield the fields at all levels of a type."""
    if pa.types.is_struct(kind):
        for each in kind:
            yield (*path, each.name), each
            yield from walk(each.type, (*path, each.name))
    elif (item := _item(kind)) is not None:
        yield from walk(item, (*path, "[]"))


def is_readable_as(old: Any, new: Any) -> bool:
    """Whether DuckDB, polars and pyarrow all read files of both types as the new one."""
    kinds = pa.types
    if new == pa.string():
        return not (kinds.is_nested(old) or kinds.is_binary(old))
    if kinds.is_decimal(new) and kinds.is_decimal(old):
        return bool(0 <= new.scale - old.scale <= new.precision - old.precision)
    if old not in _INTEGER_DIGITS:
        return bool(old == new)
    if kinds.is_decimal(new):
        return bool(new.precision - new.scale >= _INTEGER_DIGITS[old])
    return new in (old, pa.int64(), pa.float64())


def with_written(kind: Any, written: Any, path: FieldPath = (), *, is_own: bool = False) -> Any:
    """Apply rule 1 to a type. ``is_own`` tells that an earlier writer's schema has chosen it."""
    kinds = pa.types
    if kinds.is_struct(kind) and kinds.is_struct(written):
        fields = {each.name.lower(): each for each in kind}
        current = {source_of(each): each.name for each in kind}
        for new in written:
            old = fields.setdefault(new.name.lower(), new)
            if old.type != new.type and current.get(new.name) == old.name:
                inner = with_written(
                    old.type, new.type, (*path, old.name), is_own=is_from_schema(old)
                )
                fields[new.name.lower()] = old.with_type(inner)
        return pa.struct(fields.values())
    if kind.id == written.id and (item := _item(kind)) is not None:
        return _with_item(kind, with_written(item, _item(written), path, is_own=is_own))
    if is_own and kinds.is_decimal(kind) and kinds.is_decimal(written):
        scale = max(kind.scale, written.scale)
        precision = scale + max(each.precision - each.scale for each in (kind, written))
        return pa.decimal128(precision, scale) if precision <= 38 else kind
    if is_own and kinds.is_binary(kind) and kind != written:  # text would be decoded as base64
        problem = f"the field {dotted(path)!r} was binary in an earlier schema"
        raise InvalidRecordError(f'{problem}; to keep both, declare it as "text" in columns')
    return kind


def with_declared(
    kind: Any,
    declared: Mapping[str, Any],
    stored: Mapping[FieldPath, Any],
    path: FieldPath = (),
    *,
    is_rewritable: bool,
) -> Any:
    """Give the fields of a type their declared types, by rules 2 and 3.

    Raises:
        ConfigError: A table's column has another type, and the declared one is not text.
    """
    if (item := _item(kind)) is not None:
        item = with_declared(item, declared, stored, (*path, "[]"), is_rewritable=is_rewritable)
        return _with_item(kind, item)
    if not pa.types.is_struct(kind):
        return kind
    fields = {each.name.lower(): each for each in kind}
    for source, old in {source_of(each): each for each in kind}.items():
        at = (*path, old.name)
        if (new := declared.get(dotted((*path, source)).lower())) is None:
            inner = with_declared(old.type, declared, stored, at, is_rewritable=is_rewritable)
            fields[old.name.lower()] = old.with_type(inner)
            continue
        name = old.name
        if at in stored:
            new = _with_encoding(old, new)
            if is_rewritable and old.type != new.type and mark_of(new) is None:
                problem = f"differs from the table, where {dotted(at)} is {old.type}"
                raise ConfigError(
                    "columns", problem, remedy="remove the entry, or rewrite the table"
                )
            rounds = mark_of(old) == Mark.INTEGRAL and new.type == pa.float64()
            if not is_rewritable and (rounds or not is_readable_as(old.type, new.type)):
                name = next_name(source, fields)
        fields[name.lower()] = moved(new.with_name(source), name)
    return pa.struct(fields.values())


def next_name(source: str, taken: Container[str]) -> str:
    """The column in which a field continues. The taken names are in lower case."""
    names = (f"{source}_{number}" for number in count(2))
    return next(each for each in names if each.lower() not in taken)


def _with_encoding(old: Any, new: Any) -> Any:
    if new.type == pa.string() and mark_of(old) == Mark.JSON:
        return old
    is_unquoted = old.type == pa.string() or pa.types.is_temporal(old.type)
    if mark_of(new) == Mark.JSON and (is_unquoted or pa.types.is_decimal(old.type)):
        return declared_field(new.name, "text")
    return new


def retyped(old: Any, new: Any) -> list[str]:
    """The fields of a schema or struct that have changed, other than by gaining fields."""

    def differ(before: Any, after: Any) -> bool:
        if pa.types.is_struct(before) and pa.types.is_struct(after):
            return bool(retyped(before, after))
        if before.id == after.id and before.num_fields:  # lists and maps
            return differ(before.field(0).type, after.field(0).type)
        return bool(before != after)

    return [
        before.name
        for before, after in zip(old, new, strict=False)
        if differ(before.type, after.type)
        or not (after.metadata or {}).items() <= (before.metadata or {}).items()
    ]
