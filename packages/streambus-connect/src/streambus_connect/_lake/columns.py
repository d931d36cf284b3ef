"""Converts rows to Arrow, and extends a schema by their new fields. Pure.

Rules:
    1. A value that a type cannot hold makes its record invalid, unless rule 3 or 4 applies.
    2. A field is added with its first value that is not null. Its type is provisional while it has
       only held empty arrays, or text such as "NaN" that may stand for a double.
    3. Inferred types widen: integers to decimals or doubles, and arrays whose dimensions differ to
       JSON text. A type from a writer's schema widens to text, as for the date ``infinity``.
       A stored column widens only if its old and new values can be read together.
    4. A new field holds JSON text if its names are data, or if it has only empty objects, for which
       Parquet has no type.
    5. A null takes as much memory as a number, so fields and cells are counted, and limited.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from itertools import accumulate, chain, repeat
from types import NoneType
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.compute as pc

from streambus_client.inputs.numbers import EXACT_MAX
from streambus_connect._lake.evolution import (
    DEPTH_MAX,
    FIELDS_MAX,
    FieldPath,
    dotted,
    innermost,
    is_readable_as,
    next_name,
    walk,
)
from streambus_connect._lake.scalars import (
    NOT_FINITE,
    Mark,
    declared_field,
    encoded,
    is_from_schema,
    mark_of,
    marked,
    moved,
    scalar_array,
    source_of,
    without_raw,
)
from streambus_connect._rows.changes import Row, to_json
from streambus_connect._rows.raw import RAW
from streambus_connect._rows.reader import MALFORMED

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

_NAMES_MAX = 2000
_SPARSE_NAMES_MAX, _SPARSE_RATIO = 200, 10
"""An object's names are data if they are more than 200, and a value has under a tenth of them."""
_SPARSE_FIELDS_MAX = 500
"""The same limit for all levels together, if a value has under a hundredth of the names."""
_ARRAY_CELLS = 64
"""The fixed size of an array, in cells of 8 bytes."""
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
    """A field cannot hold one of its values. ``wider`` is a type that could."""

    def __init__(self, path: FieldPath, problem: str, wider: str = "") -> None:
        remedy = f'; to keep such values, declare it as "{wider}" in columns' if wider else ""
        super().__init__(f"the field {dotted(path)!r:.200} {problem}{remedy}")
        self.path, self.wider = path, wider


class _ShapeError(MisfitError):
    """The values of a field are arrays of different dimensions, or objects whose names are data."""


class _WidthError(MisfitError):
    """A field would exceed a limit on the number of fields."""


class CellLimitError(Exception):
    """The rows have more cells than their converter may build."""


@dataclass(frozen=True, kw_only=True)
class Rules:
    """What decides the types of a write, besides its values.

    Attributes:
        declared: The fields of the setting ``columns``, by their dotted paths in lower case.
        stored: The fields that the destination has.
        is_rewritable: Whether stored rows can be converted, as in Delta but not in Parquet files.
        has_schemas: Whether every record has a writer's schema, so that no value is a stray one.
        key: The columns that identify rows. As text, a stored key might be spelled differently.
    """

    declared: Mapping[str, Any] = field(default_factory=dict)
    stored: Mapping[FieldPath, Any] = field(default_factory=dict)
    is_rewritable: bool = True
    has_schemas: bool = False
    key: Collection[str] = ()


class Converter:
    """Converts one chunk of rows. Its methods raise `MisfitError` or `CellLimitError`.

    Attributes:
        cells: How many cells it has built.
    """

    def __init__(self, rules: Rules, kind: Any, cells_max: float) -> None:
        self._rules, self._kind, self._cells_max = rules, kind, cells_max
        self._field_count: int | None = None
        self.cells = 0

    def reserve(self, length: int, arrays: int = 1) -> None:
        """Count arrays before they are built."""
        self.cells += (length + _ARRAY_CELLS) * arrays
        if self.cells > self._cells_max:
            raise CellLimitError

    def _nulls(self, length: int, kind: Any) -> Any:
        inner = [each.nullable for _, each in walk(kind)]
        self.reserve(length, 1 + len(inner))
        return pa.nulls(length, kind) if all(inner) else pa.array([None] * length, kind)

    def array(self, values: list[Any], kind: Any, path: FieldPath, *, widens: bool = False) -> Any:
        """Build an array of the type ``kind``, extended by the values' new fields."""
        classes: set[type] = set(map(type, values)) - {NoneType}
        if not classes.isdisjoint(RAW):
            return self.array(without_raw(values, kind), kind, path, widens=widens)
        if not classes:
            return self._nulls(len(values), kind)
        self.reserve(len(values))
        if len(path) > DEPTH_MAX:
            raise MisfitError(path[:1], "is nested too deeply", "json")
        if kind == _UNKNOWN:
            kind = next(each for cls, each in _INFERRED.items() if cls in classes)
        is_nested = pa.types.is_nested(kind)
        is_object = pa.types.is_struct(kind) or pa.types.is_map(kind)
        if is_nested and classes == {dict if is_object else list}:
            mask = pa.array([each is None for each in values], pa.bool_())
            values = [each or {} for each in values]
            if pa.types.is_struct(kind):
                return self._struct(values, mask, kind, path)
            return self._collection(values, mask, kind, path, widens)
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
                raise _ShapeError(path, "has arrays of different dimensions", "json")
        wider = "json" if is_nested or path[-1] == "[]" else "text"
        raise MisfitError(
            path, f"has a value that its type {kind!s:.200} cannot hold exactly", wider
        )

    def _collection(
        self, values: list[Any], mask: Any, kind: Any, path: FieldPath, widens: bool
    ) -> Any:
        offsets, items = [0, *accumulate(map(len, values))], list(chain.from_iterable(values))
        path, keys = (*path, "[]"), None
        if pa.types.is_map(kind):
            keys = self.array(items, kind.key_type, path)
            items = [item for each in values for item in each.values()]
        item = kind.value_field if keys is None else kind.item_field
        inner = self.array(items, item.type, path, widens=widens)
        if inner.null_count and not item.nullable:
            raise MisfitError(path, "must not be null")
        item = item.with_type(inner.type)
        if keys is None:
            return pa.ListArray.from_arrays(offsets, inner, pa.list_(item), mask=mask)
        return pa.MapArray.from_arrays(offsets, keys, inner, pa.map_(keys.type, item), mask=mask)

    def column(
        self, values: list[Any], field: Any, path: FieldPath, parent_nulls: int = 0
    ) -> tuple[Any, Any]:
        """Return the field as these values need it, and their array."""
        mark, counts = mark_of(field), (self.cells, self._field_count)
        if mark == Mark.PROVISIONAL and _reveals_type(values):
            stored = None if self._rules.is_rewritable else self._rules.stored.get(path)
            field = marked(field.name, _settled(field.type, values, stored), Mark.INFERRED)
        try:
            array = self.array(encoded(values, field), field.type, path, widens=mark is not None)
            is_new = mark is not None and len(path) == 1 and path not in self._rules.stored
            if is_new and _is_sparse(array, values):
                raise _ShapeError(path, "has names that are data", "json")
        except MisfitError as error:
            if not self._becomes_text(field, path, error):
                raise
            self.cells, self._field_count = counts
            return self.column(values, declared_field(field.name, error.wider), path)
        if not field.nullable and array.null_count > parent_nulls:
            raise MisfitError(path, "must not be null")
        if mark == Mark.INTEGRAL and innermost(array.type) == pa.float64():
            raise MisfitError(path, "holds integers that a double would round", "text")
        return field_of(array, field), array

    def _becomes_text(self, field: Any, path: FieldPath, error: MisfitError) -> bool:
        """Apply rules 3 and 4 to a field that contains a misfit."""
        rules = self._rules
        stored = rules.stored.get(path)
        if isinstance(error, _WidthError):
            return len(path) == 1 and stored is None
        if not error.wider or dotted(error.path) != dotted(path):
            return False
        if not (isinstance(error, _ShapeError) or (rules.has_schemas and is_from_schema(field))):
            return False
        if stored is None:
            return True
        return path[0] not in rules.key and (
            rules.is_rewritable or is_readable_as(stored.type, pa.string())
        )

    def _struct(self, rows: list[Row], mask: Any, kind: Any, path: FieldPath) -> Any:
        fields = {each.name.lower(): each for each in kind}
        targets = {source_of(each): each.name for each in fields.values()}  # the last one counts
        present: set[str] = set().union(*rows)
        if new := present.difference(targets):
            names = {n: n for row in rows for n in row if n in new and row[n] is not None}
            self._count_fields(len(names), len(fields) + len(names), rows, path)
            for name in names:
                if (
                    not name or "\0" in name or name.lower() in fields
                ):  # Delta and DuckDB ignore case
                    problem = "needs a name without NUL that differs from others by more than case"
                    raise MisfitError((*path, name), problem)
                unknown = marked(name, _UNKNOWN, Mark.PROVISIONAL)
                found = self._rules.declared.get(dotted((*path, name)).lower(), unknown)
                fields[name.lower()] = found.with_name(name)
            targets |= names
        if not fields:
            return pa.array([{}] * len(rows), kind)
        columns, sources = {}, {targets[name]: name for name in present & targets.keys()}
        for key, each in fields.items():
            if (source := sources.get(each.name)) is not None or not each.nullable:
                values = list(map(dict.get, rows, repeat(source or each.name)))
                columns[key] = self.column(values, each, (*path, source_of(each)), mask.true_count)
        pairs = [
            columns.get(key) or (x, self._nulls(len(rows), x.type)) for key, x in fields.items()
        ]
        widened, arrays = zip(*pairs, strict=True)
        return pa.StructArray.from_arrays(arrays, fields=widened, mask=mask)

    def _count_fields(self, added: int, width: int, rows: list[Row], path: FieldPath) -> None:
        """Admit fields that give a struct this width."""
        if not added:
            return
        owner = path
        while owner[-1:] == ("[]",):
            owner = owner[:-1]
        if owner and owner not in self._rules.stored and width > _SPARSE_NAMES_MAX:
            sizes = [len(each) for each in rows if each]
            if width > min(_NAMES_MAX, _SPARSE_RATIO * sum(sizes) / len(sizes)):
                raise _ShapeError(path, "has names that are data", "json")
        if self._field_count is None:
            self._field_count = sum(1 for _ in walk(self._kind))
        self._field_count += added
        if width > _NAMES_MAX or self._field_count > FIELDS_MAX:
            problem = f"exceeds the limit of {_NAMES_MAX} fields, or {FIELDS_MAX} at all levels"
            raise _WidthError(path[:1] or ("*",), problem, "json" if path else "")


def _is_sparse(array: Any, values: list[Any]) -> bool:
    """Whether names are data on several levels, of which none has too many by itself."""
    if (width := sum(1 for _ in walk(array.type))) <= _SPARSE_FIELDS_MAX:
        return False
    name_count = to_json(values).count(b'":')
    return bool(width * (len(array) - array.null_count) > _SPARSE_RATIO**2 * name_count)


def _reveals_type(value: Any) -> bool:
    if type(value) is list:
        return any(map(_reveals_type, value))
    return value is not None and value not in NOT_FINITE


def _settled(kind: Any, values: list[Any], stored: Any) -> Any:
    """The type that follows a provisional one. It has the dimensions of a stored Parquet field."""
    if kind == pa.string() and {int, Decimal}.intersection(map(type, values)):
        return pa.float64()
    if not pa.types.is_list(kind):
        return kind
    return pa.list_(_UNKNOWN) if stored is None else _without_items(stored.type)


def _without_items(kind: Any) -> Any:
    return pa.list_(_without_items(kind.value_type)) if pa.types.is_list(kind) else _UNKNOWN


def field_of(array: Any, field: Any) -> Any:
    """Mark large integers, or one stray fraction would make all later 64-bit IDs invalid."""
    if mark_of(field) == Mark.INFERRED:
        items = array
        while isinstance(items, pa.ListArray):
            items = items.items if isinstance(items, pa.MapArray) else items.values
        extremes = pc.min_max(items).as_py().values() if items.type in (pa.int64(), _HUGE) else ()
        if any(abs(each or 0) > EXACT_MAX for each in extremes):
            return marked(field.name, array.type, Mark.INTEGRAL)
    return field.with_type(array.type)


def completed(kind: Any, rules: Rules, path: FieldPath = ()) -> Any:
    """Apply rule 4, and give the items of empty arrays a type. None for an empty struct."""
    if pa.types.is_map(kind):
        item = completed(kind.item_type, rules, (*path, "[]"))
        return pa.map_(kind.key_field, kind.item_field.with_type(item))
    if pa.types.is_list(kind):
        item = completed(kind.value_type, rules, (*path, "[]"))
        return item and pa.list_(kind.value_field.with_type(item))
    if pa.types.is_struct(kind):
        fields = list(kind)
        for index, each in enumerate(kind):
            at = (*path, each.name)
            if inner := completed(each.type, rules, at):
                fields[index] = each.with_type(inner)
            elif rules.is_rewritable or at not in rules.stored:
                fields[index] = declared_field(each.name, "json")
            else:  # readers cannot combine the empty lists of earlier files with text
                fields[index] = rules.stored[at]
                name = next_name(each.name, {x.name.lower() for x in fields})
                fields.append(moved(declared_field(each.name, "json"), name))
        return pa.struct(fields) if fields else None
    # Delta has no null type.
    return pa.string() if kind == _UNKNOWN and rules.is_rewritable else kind
