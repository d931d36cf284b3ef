"""Makes a destination's table follow the definition of its source.

Rules:
    1. A column is the sink's once a definition has named it. Other columns never change.
    2. The sink drops a column only if it has written all rows, and a table only if it has also
       created the table and owns all its columns. Nothing cascades.
    3. A conversion keeps every value, unless a snapshot is about to write all rows again.
    4. Records may be older than the definition, so NOT NULL holds only while they satisfy it.
"""
# ruff: noqa: S608 - names are quoted, and types come from the catalog

from __future__ import annotations

from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING

import psycopg
from msgspec.structs import replace
from psycopg.sql import quote

from streambus_connect._plugin import Finding
from streambus_connect._rows.offsets import OFFSETS_COLUMNS
from streambus_connect._rows.tables import MigrationError
from streambus_connect._sql.column_types import (
    enum_of,
    is_one_expression,
    provide_enum,
    provide_type,
)
from streambus_connect._sql.database import Database, Table, quoted
from streambus_connect._sql.ownership import Owned, Ownership, hashed_columns

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_connect._rows.definitions import SourceColumn, TableDefinition
    from streambus_connect._sql.settings import SqlSettings

_PRIMARY_KEY = "SELECT conname FROM pg_constraint WHERE conrelid = $1::regclass AND contype = 'p'"
_SCHEMA_OF = """
SELECT nspname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE c.oid = to_regclass($1)
"""
_UNCONVERTIBLE = (
    psycopg.DataError,
    psycopg.errors.CannotCoerce,
    psycopg.errors.UnsafeNewEnumValueUsage,
)


def written_part(settings: SqlSettings, definition: TableDefinition) -> TableDefinition:
    """A definition without the fields that the sink ignores. Pure."""
    columns = [x for x in definition.columns if settings.writes(x.name) or x.name in definition.key]
    return replace(definition, columns=tuple(columns))


def predecessors(old: TableDefinition, new: TableDefinition) -> dict[str, SourceColumn]:
    """What each column was before. The numbers of a re-created table mean nothing. Pure."""
    if old.oid != new.oid:
        return {each.name: each for each in old.columns if each.name in new.names}
    numbered = {each.number: each for each in old.columns}
    return {each.name: numbered[each.number] for each in new.columns if each.number in numbered}


def _hash_inputs(definition: TableDefinition) -> list[object]:
    """The facts of a definition on which the hashes of its rows depend. Pure."""
    columns = hashed_columns(definition)
    return [(definition.oid, x.number, replace(x.type, labels=None), x.expression) for x in columns]


def set_not_null(database: Database, name: str, columns: Iterable[str]) -> None:
    """Constrain those columns that have no NULL, unless the table is busy."""
    for column in (quoted([each]) for each in columns):
        busy = psycopg.errors.LockNotAvailable, psycopg.errors.QueryCanceled
        with suppress(*busy, psycopg.errors.NotNullViolation), database.transaction():
            if not database.value(f"SELECT 1 FROM {name} WHERE {column} IS NULL LIMIT 1"):
                database.lock_table(name)
                database.execute(f"ALTER TABLE {name} ALTER {column} SET NOT NULL")


def unconstrained(table: Table, owned: Owned) -> list[str]:
    """The columns that still lack the source's NOT NULL. Pure."""
    required = [x.name for x in owned.definition.columns if x.is_required and not x.expression]
    found = (table.columns[x] for x in required if x in table.columns and owned.is_created)
    return [each.name for each in found if not each.is_not_null]


class Migration:
    """Changes one table within the caller's transaction. It raises `MigrationError`."""

    def __init__(
        self,
        database: Database,
        settings: SqlSettings,
        ownership: Ownership,
        topic: str,
        parts: tuple[str, ...],
    ) -> None:
        self._database, self._settings, self._ownership = database, settings, ownership
        self._topic, self._parts, self._name = topic, parts, quoted(parts, ".")
        self._schema = parts[0] if parts[1:] else database.value("SELECT current_schema") or ""
        self._table = database.describe(self._name)
        self._is_replaced = False
        self.exists = database.exists(self._name)

    def _error(self, problem: str, remedy: str) -> MigrationError:
        return MigrationError(self._topic, Finding(problem, remedy))

    def _alter(self, clause: str) -> None:
        self._database.lock_table(self._name)
        self._database.execute(f"ALTER TABLE {self._name} {clause}")
        self._table = self._database.describe(self._name)

    @cached_property
    def _has_written_all_rows(self) -> bool:
        """The checksum tells this only until a hashed column is altered."""
        self._database.lock_table(self._name)  # so that the answer stays true
        return self._ownership.has_all_rows(self._table)

    def _has_all_rows(self) -> bool:
        return self._is_replaced or self._settings.exclusive or self._has_written_all_rows

    def _may_discard(self, name: str, owned: Owned) -> bool:
        if not (owned.is_created and self._database.exists(name)):
            return False
        self._database.lock_table(name)
        return self._ownership.has_all(self._database.describe(name), owned.topic)

    def retire(self, definition: TableDefinition) -> Finding | None:
        """Drop the table of a dropped source. That of a renamed source awaits its new topic."""
        name, owned = self._name, self._ownership.get(self._name)
        if not self.exists or (owned and owned.topic != self._topic):
            return None
        if owned and owned.is_created and definition.fate == "dropped":
            with suppress(psycopg.errors.DependentObjectsStillExist), self._database.transaction():
                if self._may_discard(name, owned):
                    self._database.execute(f"DROP TABLE {name}")
                    self._ownership.forget(name)
                    return None
            self._ownership.put(name, replace(owned, is_created=False))
        problem = f"the source of {name} was {definition.fate}, but others may need the table"
        return Finding(problem, f"DROP TABLE {name};")

    def create(self, definition: TableDefinition, former_topics: Iterable[str]) -> None:
        """Create the table, or take over that of a topic which the source had before a rename."""
        database, schema = self._database, quoted([self._schema])
        self._ownership.forget(self._name)
        if not database.value("SELECT to_regnamespace($1)", schema):
            database.execute(f"CREATE SCHEMA {schema}")
        if not any(self._take_over(each) for each in former_topics):
            parts = [self._declaration(each) for each in definition.columns]
            database.execute(f"CREATE TABLE {self._name} ({', '.join(parts)})")
            self._ownership.put(self._name, Owned(self._topic, replace(definition, key=()), True))
        self._table = database.describe(self._name)

    def _take_over(self, topic: str) -> bool:
        """Keep a table's indexes, grants and views. The new topic's snapshot has its rows."""
        database, name = self._database, self._ownership.name_of(topic) or ""
        if not ((owned := self._ownership.get(name)) and self._may_discard(name, owned)):
            return False
        if database.describe(name).has_triggers and (refusal := database.skip_triggers()):
            raise MigrationError(self._topic, refusal)
        old = quoted([database.value(_SCHEMA_OF, name)])
        new = quoted([self._schema])
        database.execute(
            f"DELETE FROM {name}; ALTER TABLE {name} RENAME TO streambus_renamed;"
            f" ALTER TABLE {old}.streambus_renamed SET SCHEMA {new};"
            f" ALTER TABLE {new}.streambus_renamed RENAME TO {quoted(self._parts[-1:])}"
        )
        self._ownership.forget(name)
        self._ownership.put(self._name, replace(owned, topic=self._topic))
        return True

    def follow(self, whole: TableDefinition, *, is_replaced: bool) -> None:
        """Alter the table. In a table that it has not seen, the sink adopts columns by name."""
        name, self._is_replaced = self._name, is_replaced
        new = written_part(self._settings, whole)
        owned = self._ownership.get(name) or Owned(self._topic, new, is_created=False)
        if owned.topic != self._topic or OFFSETS_COLUMNS.issubset(self._table.columns):
            other = "holds positions" if owned.topic == self._topic else f"follows {owned.topic}"
            remedy = 'set table = "{schema}.{table}", or give the topic its own table in tables'
            raise self._error(f"{name} {other}, so it cannot follow {self._topic}", remedy)
        old, before = owned.definition, predecessors(owned.definition, new)
        for column in new.columns if old.oid == new.oid else ():
            if column.number in owned.ignored:
                self._require_wanted(owned.ignored[column.number], column.name, new.key)
        for brief in sorted(set(new.former).difference(old.names, old.former)):
            if brief in self._table.columns and self._settings.writes(brief):
                self._require_unused(brief)  # unread records would write it
        is_rehashed = _hash_inputs(old) != _hash_inputs(new)
        adopts_rows = is_replaced or (is_rehashed and self._has_written_all_rows)
        is_rekeyed = {before[x].name if x in before else None for x in new.key} != set(old.key)
        if is_rekeyed and old.key and set(self._table.primary_key) == set(old.key):
            self._alter(f"DROP CONSTRAINT {quoted([self._database.value(_PRIMARY_KEY, name)])}")
        self._drop_columns(old, new, before)
        self._rename_columns({y.name: x for x, y in before.items() if x != y.name})
        for column in sorted(new.columns, key=lambda each: bool(each.expression)):
            if column.name not in self._table.columns:
                self._alter(f"ADD {self._declaration(column)}")
                continue
            if column.name not in (*before, *old.names, *old.former):
                self._require_unused(column.name)
            self._follow_column(before.get(column.name), column)
        if new.key and self._table.is_plain and not self._table.indexes_on(new.key):
            kind = "UNIQUE" if self._table.primary_key else "PRIMARY KEY"
            self._alter(f"ADD {kind} ({quoted(new.key)})")
        ignored = {x.number: x.name for x in whole.columns if x not in new.columns}
        owned = replace(owned, definition=new, ignored=ignored)
        set_not_null(self._database, name, unconstrained(self._table, owned))
        self._ownership.put(name, owned)
        if adopts_rows:
            self._ownership.adopt_rows(self._table)

    def _require_wanted(self, old: str, new: str, key: tuple[str, ...]) -> None:
        """A column that was ignored must not appear through a rename, or without its values."""
        if not (self._settings.writes(old) or new in key):
            remedy = f"treat {old} and {new} alike in fields and exclude_fields"
            raise self._error(f"the ignored field {old} of {self._topic} is now {new}", remedy)
        if not self._is_replaced and self._database.value(f"SELECT 1 FROM {self._name} LIMIT 1"):
            problem = f"the rows of {self._name} lack {new}, which was ignored so far"
            raise self._error(problem, "ignore it again, or request a snapshot at the source")

    def _type(self, column: SourceColumn) -> str:
        kind = column.type
        if found := provide_type(self._database, self._schema, kind):
            return found
        name = quoted([kind.schema, kind.name], ".")
        remedy = f"create {name} as in the source, or add {column.name} to exclude_fields"
        remedy = f"CREATE EXTENSION {quoted([kind.extension])};" if kind.extension else remedy
        raise self._error(f"{self._name} needs the type {name} for {column.name}", remedy)

    def _declaration(self, column: SourceColumn) -> str:
        plain = f"{quoted([column.name])} {self._type(column)}"
        if column.default is not None:  # it stays, for unread records that lack the column
            return f"{plain} DEFAULT {quote(column.default)}"
        if column.expression and not is_one_expression(column.expression):
            problem = f"the expression of {column.name} in {self._name} is not supported"
            raise self._error(problem, f"add {column.name} to exclude_fields")
        return plain + f" GENERATED ALWAYS AS ({column.expression}) STORED" * bool(
            column.expression
        )

    def _drop_columns(
        self, old: TableDefinition, new: TableDefinition, before: dict[str, SourceColumn]
    ) -> None:
        """A generated column whose expression has changed is dropped too, and added again."""
        successors = {before[x.name].name: x for x in new.columns if x.name in before}
        for column in sorted(old.columns, key=lambda each: not each.expression):
            stored, now = self._table.columns.get(column.name), successors.get(column.name)
            name = quoted([column.name])
            if not stored:
                continue
            if now and column.expression and not now.expression:
                self._alter(f"ALTER {name} DROP EXPRESSION IF EXISTS")
            elif now and (now.expression == column.expression):
                continue
            elif self._settings.writes(column.name) and (
                stored.is_generated or self._has_all_rows()
            ):
                self._alter(f"DROP {name}")
            elif stored.is_required:
                self._alter(f"ALTER {name} DROP NOT NULL")

    def _rename_columns(self, names: dict[str, str]) -> None:
        """Columns may have swapped their names, and an operator may have renamed some already."""
        due = list(enumerate(each for each in names.items() if each[0] in self._table.columns))
        for index, (old, _) in due:
            self._alter(f"RENAME {quoted([old])} TO streambus_renamed_{index}")
        for index, (_, new) in due:
            if new in self._table.columns:
                raise self._name_error(new)
            self._alter(f"RENAME streambus_renamed_{index} TO {quoted([new])}")

    def _name_error(self, column: str) -> MigrationError:
        problem = f"the source needs the name {column}, which another column of {self._name} has"
        names = quoted([column, f"{column[:14]}_local"], " TO ")
        return self._error(problem, f"ALTER TABLE {self._name} RENAME {names};")

    def _require_unused(self, column: str) -> None:
        query = f"SELECT 1 FROM {self._name} WHERE num_nonnulls({quoted([column])}) > 0 LIMIT 1"
        if self._database.value(query):
            raise self._name_error(column)

    def _follow_column(self, old: SourceColumn | None, new: SourceColumn) -> None:
        """A type that an operator has chosen stays until the source's type changes."""
        stored, labels = self._table.columns[new.name], new.type.labels
        if old and old.default is not None and new.default is None:
            self._alter(f"ALTER {quoted([new.name])} DROP DEFAULT")  # it may not fit a new type
        if not old or replace(old.type, labels=labels) != new.type:
            if (declared := self._type(new)) != stored.declared:
                self._convert(new, stored.declared, declared)
        elif labels and (enum := enum_of(self._database, stored.declared)):
            provide_enum(self._database, enum, labels)
        if old and old.is_required and not new.is_required and stored.is_not_null:
            self._alter(f"ALTER {quoted([new.name])} DROP NOT NULL")

    def _convert(self, column: SourceColumn, old: str, new: str) -> None:
        database, name = self._database, quoted([column.name])
        if self._table.columns[column.name].is_generated:
            self._alter(f"ALTER {name} TYPE {new}")
            return
        database.lock_table(self._name)
        for via in ("", "::text"):
            value = f"{name}{via}::{new}"
            changed = f"{value}{via}::{old}::text IS DISTINCT FROM {name}::text"
            with suppress(*_UNCONVERTIBLE), database.transaction():
                if not database.value(f"SELECT 1 FROM {self._name} WHERE {changed} LIMIT 1"):
                    self._alter(f"ALTER {name} TYPE {new} USING {value}")
                    return
        if not self._is_replaced:
            problem = f"values of {column.name} in {self._name} would change as {new}"
            raise self._error(problem, f"convert the column to {new} yourself")
        self._alter(f"ALTER {name} DROP NOT NULL, ALTER {name} TYPE {new} USING NULL")
