"""Plans how a Delta table follows the definition of its source table. Pure.

Rules:
    1. The table stores the definition that it last followed. A column keeps its type until the
       source changes it, and a renamed column keeps its values.
    2. Values are discarded for a new type only if a snapshot is about to write every row again.
    3. A column that the sink has not added is dropped only from an exclusive table.
    4. A key column is dropped only before a snapshot, since unread changes still need it.
    5. A new column of the source takes over another writer's column only if that has no values.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import pyarrow as pa
from msgspec.structs import replace

from streambus_connect._delta.merge import is_generated
from streambus_connect._lake.evolution import innermost, is_readable_as
from streambus_connect._lake.scalars import Mark, from_schema, is_from_schema, mark_of

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_connect._rows.definitions import SourceColumn, TableDefinition

_TYPES = {
    "bool": pa.bool_(),
    **dict.fromkeys(("int2", "int4", "int8", "oid"), pa.int64()),
    **dict.fromkeys(("float4", "float8"), pa.float64()),
    "bytea": pa.binary(),
    "date": pa.date32(),
    "timestamp": pa.timestamp("us"),
    "timestamptz": pa.timestamp("us", "UTC"),
    **dict.fromkeys(("point", "bit", "varbit")),
}
_MODIFIER_OFFSET = 4
"""PostgreSQL's VARHDRSZ, which it adds to a numeric's precision and scale."""


class Plan(NamedTuple):
    """A table after a migration.

    Attributes:
        schema: Its columns.
        origins: The stored column whose values each column keeps. The others are null.
        keeps_rows: False if the rows would lose their keys.
        definition: The definition to store.
        kept: The columns that remain although the source has dropped them.
        blocked: The columns that need a snapshot. The plan is void if there are any.
        foreign: Other writers' columns whose names the source now uses. They void the plan too.
    """

    schema: Any
    origins: dict[str, str]
    keeps_rows: bool
    definition: TableDefinition
    kept: list[str]
    blocked: list[str]
    foreign: list[str]

    def apply(self, batch: Any) -> Any:
        """Give stored rows the new columns."""
        rows = pa.record_batch(batch)
        columns = [
            rows[self.origins[x.name]].cast(x.type)
            if x.name in self.origins
            else pa.nulls(len(rows), x.type)
            for x in self.schema
        ]
        return pa.record_batch(columns, schema=self.schema)


def _type_of(column: SourceColumn, definition: TableDefinition) -> Any:
    """None if the values must reveal the type."""
    name = column.type.name if column.type.schema == "pg_catalog" else "text"
    if name in definition.encoded or (kind := _TYPES.get(name, pa.string())) is None:
        return None
    precision, scale = divmod(column.type.modifier - _MODIFIER_OFFSET, 2**16)
    if name == "numeric" and scale <= precision <= 38:
        kind = pa.decimal128(38, scale)  # a record with more digits can precede its definition
    if column.name in definition.key and pa.types.is_temporal(kind):
        kind = pa.string()  # a key could not widen for `infinity`
    return pa.list_(kind) if column.type.is_array else kind


def _is_own(field: Any) -> bool:
    return mark_of(field) is not None or is_from_schema(field)


def foreign_columns(
    stored: Any, last: TableDefinition, declared: Mapping[str, Any]
) -> dict[str, str]:
    """The columns that neither the sink nor its source has added, by their names in lower case."""
    known = {*declared, *(each.lower() for each in (*last.names, *last.former))}
    names = (x.name for x in stored if not _is_own(x) and not is_generated(x))
    return {each.lower(): each for each in names if each.lower() not in known}


def _holds(stored: Any, wanted: Any) -> bool:
    """Whether a column holds the values of a type, perhaps as the text that records have."""
    if pa.types.is_list(stored) != pa.types.is_list(wanted):
        return False
    stored, wanted = innermost(stored), innermost(wanted)
    is_text = wanted not in (pa.int64(), pa.float64(), pa.bool_())
    return bool(stored == wanted or (is_text and stored == pa.string()))


def _is_retyped(old: Any, wanted: Any, has_changed: bool | None, *, is_replaced: bool) -> bool:
    """``has_changed`` is None if the table has followed no definition of the column."""
    if is_generated(old) or old.type == wanted:
        return False
    if has_changed is None:
        return is_replaced and _is_own(old) and not _holds(old.type, wanted or old.type)
    return has_changed


def _widened(old: Any, wanted: Any) -> Any:
    """The field for a change of type that changes no value; None if it needs a snapshot."""
    if wanted is None or mark_of(old) == Mark.JSON or _holds(old.type, wanted):
        return old
    is_wider = pa.types.is_decimal(wanted) and is_readable_as(old.type, wanted)
    if pa.types.is_decimal(old.type) and wanted == pa.string():
        return old  # a value with more digits widens the column to text
    is_rezoned = pa.types.is_timestamp(old.type) and pa.types.is_timestamp(wanted)  # only in UTC
    return old.with_type(wanted) if is_wider or is_rezoned else None


def plan(
    stored: Any,
    last: TableDefinition | None,
    definition: TableDefinition,
    declared: Mapping[str, Any],
    *,
    is_replaced: bool,
    is_exclusive: bool,
) -> Plan:
    """Decide the columns of a table that has followed the definition ``last``."""
    last = last or replace(definition, columns=(), key=())
    identity = "number" if last.oid == definition.oid else "name"  # of a re-created table
    earlier = {getattr(each, identity): each for each in last.columns}
    fields, origins, blocked = {}, {}, []
    left = {each.name: each for each in stored}
    for column in definition.columns:
        name, before = column.name, earlier.get(getattr(column, identity))
        old = left.pop(before.name, None) if before else None
        if old is None and name not in last.names:
            old, before = left.pop(name, None), None
        wanted, given = _type_of(column, definition), declared.get(name.lower())
        has_changed = None
        if before is not None:
            is_rekeyed = name in definition.key and before.name not in last.key
            # Values of the column that took its name may have widened it.
            is_displaced = before.name != name and before.name in definition.names
            is_refilled = is_replaced and bool(old) and _is_own(old)
            has_changed = before.type != column.type or (
                is_refilled and (is_rekeyed or is_displaced)
            )
        if old and not given and _is_retyped(old, wanted, has_changed, is_replaced=is_replaced):
            old = None if is_replaced else _widened(old, wanted)
            blocked += [] if old or is_replaced else [name]
        if old is not None:
            fields[name], origins[name] = old.with_name(name), old.name
        elif given is not None or wanted is not None:
            fields[name] = (
                from_schema(pa.field(name, wanted)) if given is None else given.with_name(name)
            )
    kept, foreign, taken = [], [], {each.lower() for each in definition.names}
    for name, field in left.items():
        is_dropped = name in last.names or name in definition.former
        is_declared = name.lower() in declared
        if (is_declared or name in definition.withheld_names) and name not in last.names:
            drops = is_dropped = False
        elif is_dropped:
            drops = is_exclusive or is_declared or _is_own(field)
            drops &= is_replaced or name not in last.key
        else:  # the source has added and dropped it between two looks at its catalog
            drops = is_replaced and _is_own(field)
        if name.lower() in taken:
            is_ours = drops or is_exclusive or is_dropped or is_declared or _is_own(field)
            foreign += [] if is_ours else [name]
            blocked += [] if drops or is_replaced else [name]
        elif not drops:
            fields[name], origins[name] = field, name
            kept += [name] if is_dropped and not is_declared else []
    order = {name: index for index, name in enumerate(stored.names)}
    names = sorted(fields, key=lambda name: order.get(origins.get(name, name), len(order)))
    return Plan(
        schema=pa.schema(fields[each] for each in names),
        origins=origins,
        keeps_rows=not is_replaced or origins.keys() >= set(definition.key),
        definition=replace(definition, key=(*definition.key, *(x for x in last.key if x in kept))),
        kept=kept,
        blocked=blocked,
        foreign=foreign,
    )
