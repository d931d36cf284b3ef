"""Converts rows to Arrow, and extends a stored schema by their new fields. Pure.

Rules:
    1. A value that a type cannot hold makes its record invalid, unless rule 3 applies.
    2. A field is added with its first value that is not null. Its type is provisional while it has
       only held empty arrays, or text such as "NaN" that may stand for a double.
    3. Only inferred types widen: integers to decimals or doubles, and arrays whose dimensions
       differ to JSON text.
    4. Parquet has no empty struct, so a new field with only empty objects holds JSON text.
"""

from __future__ import annotations

import re
from contextlib import suppress
from decimal import Decimal
from itertools import accumulate, chain, repeat
from types import NoneType
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from streambus_connect._lake.scalars import (
    NOT_FINITE,
    Mark,
    declared_field,
    mark_of,
    marked,
    scalar_array,
)
from streambus_connect._rows.changes import Row, to_json
from streambus_connect._rows.reader import MALFORMED

_FIELDS_MAX, _DEPTH_MAX = 2000, 16
_UNKNOWN, _HUGE = pa.null(), pa.decimal128(38, 0)
_INFERRED = {
    Decimal: pa.float64(),
    int: pa.int64(),
    str: pa.string(),
    bool: pa.bool_(),
    dict: pa.struct([]),
    list: pa.list_(_UNKNOWN),
}
_BOUNDS = re.compile(r"(\[-?\d+:-?\d+\])+=\{")
"""The PostgreSQL source writes an array as text if its first index is not 1."""


class MisfitError(Exception):
    """A field cannot hold one of its values."""

    def __init__(self, path: tuple[str, ...], problem: str) -> None:
        super().__init__(f"the field {'.'.join(path)!r:.200} {problem}")


class _DimensionError(MisfitError):
    """The values of a field are arrays of different dimensions."""


def to_array(values: list[Any], kind: Any, path: tuple[str, ...], *, widens: bool = False) -> Any:
    """Build an array of the type ``kind``, extended by the values' new fields."""
    classes: set[type] = set(map(type, values)) - {NoneType}
    if not classes:
        return pa.array(values, kind)
    if len(path) > _DEPTH_MAX:
        raise MisfitError(path, 'is nested too deeply; declare it as "json" in columns')
    if kind == _UNKNOWN:
        kind = next(each for cls, each in _INFERRED.items() if cls in classes)
    if kind.num_fields or pa.types.is_struct(kind):
        mask = pa.array([each is None for each in values], pa.bool_())
        if classes == {dict} and pa.types.is_struct(kind):
            return _struct([each or {} for each in values], mask, kind, path)
        if classes == {dict if pa.types.is_map(kind) else list} and not pa.types.is_struct(kind):
            return _collection([each or {} for each in values], mask, kind, path, widens)
    choices = [kind]
    if widens and kind in (pa.int64(), _HUGE):  # only declared types accept digits in quotes
        choices = [pa.float64()] if str in classes else [kind, _HUGE, pa.float64()]
        choices = [kind, _HUGE] if classes == {int} else choices
    for choice in choices:
        with suppress(*MALFORMED):
            return scalar_array(values, classes, choice)
    if widens and (list in classes or pa.types.is_list(kind)):
        others = [each for each in values if not isinstance(each, list | None)]
        if path[-1] == "[]" or (others and all(_BOUNDS.match(str(each)) for each in others)):
            raise _DimensionError(path, "has arrays of different dimensions")
    raise MisfitError(path, f"has a value that its type {kind} cannot hold exactly")


def _collection(
    values: list[Any], mask: Any, kind: Any, path: tuple[str, ...], widens: bool
) -> Any:
    offsets, items = [0, *accumulate(map(len, values))], list(chain.from_iterable(values))
    path = (*path, "[]")
    if pa.types.is_map(kind):  # only in a user's table
        keys = to_array(items, kind.key_type, path)
        items = [item for each in values for item in each.values()]
        field, inner = to_column(items, kind.item_field, path)
        return pa.MapArray.from_arrays(offsets, keys, inner, pa.map_(keys.type, field), mask=mask)
    inner = to_array(items, kind.value_type, path, widens=widens)
    if inner.null_count and not kind.value_field.nullable:
        raise MisfitError(path, "must not be null")
    field = kind.value_field.with_type(inner.type)
    return pa.ListArray.from_arrays(offsets, inner, pa.list_(field), mask=mask)


def _reveals_type(value: Any) -> bool:
    if type(value) is list:
        return any(map(_reveals_type, value))
    return value is not None and value not in NOT_FINITE


def _settled(kind: Any, values: list[Any]) -> Any:
    """The type that follows a provisional one."""
    if kind == pa.string() and {int, Decimal}.intersection(map(type, values)):
        return pa.float64()
    return pa.list_(_UNKNOWN) if pa.types.is_list(kind) else kind


def to_column(
    values: list[Any], field: Any, path: tuple[str, ...], parent_nulls: int = 0
) -> tuple[Any, Any]:
    """Return the field as these values need it, and their array; or raise `MisfitError`."""
    mark = mark_of(field)
    if mark == Mark.JSON:
        values = [None if each is None else to_json(each).decode() for each in values]
    elif mark == Mark.PROVISIONAL and _reveals_type(values):
        field = marked(field.name, _settled(field.type, values), Mark.INFERRED)
    try:
        array = to_array(values, field.type, path, widens=mark is not None)
    except _DimensionError:
        return to_column(values, declared_field(field.name, "json"), path)
    if not field.nullable and array.null_count > parent_nulls:
        raise MisfitError(path, "must not be null")
    if mark == Mark.INTEGRAL and array.type == pa.float64():
        raise MisfitError(path, "holds integers that a double would round")
    return field_of(array, field), array


def field_of(array: Any, field: Any) -> Any:
    """Mark large integers, or one stray fraction would make all later 64-bit IDs invalid."""
    if mark_of(field) == Mark.INFERRED and array.type in (pa.int64(), _HUGE):
        extremes = pc.min_max(array).as_py().values()
        if any(abs(each or 0) > 2**53 for each in extremes):
            return marked(field.name, array.type, Mark.INTEGRAL)
    return field.with_type(array.type)


def _struct(rows: list[Row], mask: Any, kind: Any, path: tuple[str, ...]) -> Any:
    fields = {each.name.lower(): each for each in kind}
    if new := set().union(*rows).difference(kind.names):
        for name in {n: 0 for row in rows for n in row if n in new and row[n] is not None}:
            if not name or "\0" in name or name.lower() in fields:  # Delta and DuckDB ignore case
                problem = "needs a name without NUL that differs from others by more than case"
                raise MisfitError((*path, name), problem)
            if len(fields) >= _FIELDS_MAX:
                raise MisfitError((*path, name), f"exceeds the limit of {_FIELDS_MAX} fields")
            fields[name.lower()] = marked(name, _UNKNOWN, Mark.PROVISIONAL)
    if not fields:
        return pa.array([{}] * len(rows), kind)
    columns = []
    for field in fields.values():
        values = list(map(dict.get, rows, repeat(name := field.name)))
        columns.append(to_column(values, field, (*path, name), mask.true_count))
    widened, arrays = zip(*columns, strict=True)
    return pa.StructArray.from_arrays(arrays, fields=widened, mask=mask)


def completed(kind: Any, unknown: Any) -> Any:
    """Apply rule 4, and give the items of empty arrays a type. None for an empty struct."""
    if pa.types.is_list(kind):
        item = completed(kind.value_type, unknown)
        return item and pa.list_(kind.value_field.with_type(item))
    if pa.types.is_struct(kind):
        fields = [
            each.with_type(inner)
            if (inner := completed(each.type, unknown))
            else declared_field(each.name, "json")
            for each in kind
        ]
        return pa.struct(fields) if fields else None
    return unknown if kind == _UNKNOWN else kind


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
        if differ(before.type, after.type) or mark_of(after) not in (None, mark_of(before))
    ]
