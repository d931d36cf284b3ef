"""The statements that write converted rows to one table. Rows travel as one JSON parameter."""
# ruff: noqa: S608 - names are quoted, and types come from the catalog

from __future__ import annotations

from collections import Counter, defaultdict
from itertools import groupby
from typing import TYPE_CHECKING

import psycopg
from psycopg.errors import ExclusionViolation, InsufficientPrivilege, UniqueViolation

from streambus_connect._rows.changes import Change, Effect, Row, merge, refuse, to_json
from streambus_connect._rows.payloads import from_json
from streambus_connect._rows.reader import MALFORMED
from streambus_connect._sql.database import Column, Database, Table, quoted
from streambus_connect._sql.literals import array_items, composite_fields
from streambus_connect._sql.ownership import row_hash
from streambus_connect._sql.values import checked_text
from streambus_connect.errors import InvalidRecordError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

_COMMON = ("bool", "int", "float", "numeric", "text", "varchar", "bytea", "uuid", "date", "time")
"""Prefixes of types that report bad input as a data exception. Others use any class of error."""


class Writer:
    """Writes within the caller's transaction. ``t`` is the table, and ``s`` the given rows.

    Without triggers, its rows stay in the table, so those of inheriting tables are not its own.
    ``checksum`` sums the hashes of the ``hashed`` columns of its new rows, less those of the old.
    """

    def __init__(
        self,
        database: Database,
        table: Table,
        key: Sequence[str],
        *,
        triggers: bool = False,
        hashed: Sequence[str] = (),
    ) -> None:
        self._database, self._table, self._key = database, table, key
        self._triggers, self._hashed, self.checksum = triggers, hashed, 0
        self._keeps_hashes = set(hashed) <= set(key)  # in an update
        self.effects: list[Effect] = []
        self._stored = f"ONLY {table.name}" if table.is_parent and not triggers else table.name
        self._same_key = " AND ".join("t.{0} = s.{0}".format(quoted([each])) for each in key)

    def checked(self, rows: Iterable[Row]) -> Iterator[tuple[tuple[str, ...], str, str]]:
        """Group rows by their fields, and refuse values that a column would change.

        Yields:
            The fields, the SQL of the relation ``s``, and its parameter.
        """
        groups = defaultdict(list)
        for row in rows:
            groups[tuple(row)].append(row)
        for names, group in groups.items():
            columns, data = [self._table.columns[each] for each in names], to_json(group).decode()
            fields = ", ".join(f"{quoted([each])} text" for each in names) or "none text"
            texts = f"json_to_recordset($1) AS j ({fields})"
            tests = {
                each: f"bool_or({each.changes_value or f'num_nulls({each.value}) < 0'})"
                for each in columns
                if each.changes_value or each.composite or not each.base.startswith(_COMMON)
            }
            query = f"SELECT array[{', '.join(tests.values())}] FROM {texts}"
            try:
                results = self._database.value(query, data) if tests else ()
            except psycopg.OperationalError, InsufficientPrivilege:
                raise
            except psycopg.DatabaseError as error:
                if self._database.closed:
                    raise
                raise InvalidRecordError(str(error.diag.message_primary)) from error
            for column, is_changed in zip(tests, results, strict=True):
                if is_changed:
                    raise InvalidRecordError(
                        f"{column.name} would be rounded or truncated to fit {column.declared}"
                    )
                if column.composite:
                    self._check_fields(column, [row[column.name] for row in group])
            values = ", ".join(f"{each.value} AS {quoted([each.name])}" for each in columns)
            yield names, f"(SELECT {values} FROM {texts}) s", data

    def _check_fields(self, column: Column, texts: list[str | None]) -> None:
        """Check a column's composite values as if they were the rows of a table."""
        kind, rows = self._database.describe(str(column.composite)), []
        try:
            for text in filter(None, texts):
                for item in array_items(text) if column.delimiter else [text]:
                    row = {
                        field.name: value and checked_text(field, value)
                        for field, value in zip(
                            kind.columns.values(), composite_fields(item), strict=False
                        )
                        if field.base != "money"  # its text depends on the locale
                    }
                    rows.append(row)
        except MALFORMED as error:
            raise InvalidRecordError(f"{column.name} has an invalid field: {error}") from error
        list(Writer(self._database, kind, ()).checked(rows))

    def _run(self, statement: str, values: Sequence[object], sign: int, only: str = "true") -> int:
        """Write rows, add or subtract the hashes of ``only`` some, and return the number of all."""
        if not self._hashed:
            return self._database.execute(statement, values).rowcount
        query = f"""
            WITH w AS ({statement} RETURNING CASE WHEN {only} THEN {row_hash(self._hashed)} END h)
            SELECT count(*), coalesce(sum(h), 0) FROM w"""
        [(count, checksum)] = self._database.execute(query, values)
        self.checksum += sign * int(checksum)
        return int(count)

    def _insert(self, names: Sequence[str], source: str) -> str:
        names = [each for each in names if not self._table.columns[each].is_generated]  # of the key
        columns = f"({quoted(names)})" if names else ""
        target = f"{self._table.name} AS t {columns} OVERRIDING SYSTEM VALUE"
        return f"INSERT INTO {target} SELECT {quoted(names)} FROM {source}"

    def write_unkeyed(self, changes: list[Change]) -> None:
        """Write changes without a key. A repeated snapshot still respects a primary key."""
        primary = self._table.primary_key
        keyed = Writer(
            self._database, self._table, primary, triggers=self._triggers, hashed=self._hashed
        )
        for is_copy, run in groupby(changes, lambda each: each.op == "r"):
            (keyed.write_keyed if is_copy and primary else self._exchange)(list(run))
        self.checksum += keyed.checksum

    def _exchange(self, changes: list[Change]) -> None:
        """Insert new rows, and delete one equal row for each old row."""
        if all(each.before is None for each in changes):
            self._append(each.row for each in changes if each.row is not None)
            return
        for _, run in groupby(changes, lambda each: tuple(each.before or each.row or ())):
            counts: Counter[bytes] = Counter()
            for each in run:
                if each.before is not None:
                    counts[to_json(each.before)] -= 1
                if each.row is not None:
                    counts[to_json((each.before or {}) | each.row)] += 1
            old = list(map(from_json, (-counts).elements()))
            if self.delete_equal(old) < len(old):
                problem = "has no key, and no row equal to the old row"
                raise InvalidRecordError(f"{self._table.name} {problem}")
            self._append(map(from_json, counts.elements()))

    def _append(self, rows: Iterable[Row]) -> None:
        for names, source, data in self.checked(rows):
            self._run(self._insert(names, source), [data], 1)

    def delete_equal(self, rows: list[Row]) -> int:
        """Compare rows as text, because some types have no equality, and NULL must match."""
        count, table = 0, self._stored
        for names, source, data in self.checked(rows):
            whole = f"ROW({quoted(names)})::text AS whole"
            statement = f"""
                DELETE FROM {table} t USING (
                    SELECT part, id, row_number() OVER (PARTITION BY whole) <= copies AS is_old
                    FROM (SELECT tableoid AS part, ctid AS id, {whole} FROM {table}) stored JOIN
                    (SELECT {whole}, count(*) AS copies FROM {source} GROUP BY 1) s USING (whole)
                ) s WHERE s.is_old AND t.tableoid = s.part AND t.ctid = s.id"""
            count += self._run(statement, [data], -1)
        return count

    def delete_keys(self, keys: Iterable[Row]) -> int:
        """Delete the rows with these keys, and return their number."""
        count = 0
        for _, source, data in self.checked(keys):
            statement = f"DELETE FROM {self._stored} t USING {source} WHERE {self._same_key}"
            count += self._run(statement, [data], -1)
        return count

    def delete_where(self, condition: str, values: Sequence[object]) -> None:
        """Delete the rows that meet a condition with parameters."""
        self._run(f"DELETE FROM {self._stored} t WHERE {condition}", values, -1)

    def delete_all(self) -> None:
        """Empty the table. Unlike TRUNCATE, this needs no other grant and blocks no reader."""
        self._database.execute(f"DELETE FROM {self._stored}")

    def count_all(self) -> int:
        """The number of stored rows."""
        return int(self._database.value(f"SELECT count(*) FROM {self._stored}"))

    def count_keys(self, keys: list[Row]) -> int:
        """How many of these keys have a row."""
        [(_, source, data)] = self.checked(keys)
        query = f"""
            SELECT count(*) FROM (SELECT DISTINCT * FROM {source}) s
            WHERE EXISTS (SELECT FROM {self._stored} t WHERE {self._same_key})"""
        return int(self._database.value(query, data))

    def write_keyed(self, changes: list[Change]) -> None:
        """Write the last state of each key."""
        superseded: list[Effect] = []
        self.effects = effects = merge(changes, self._key, superseded)
        if any(type(value) is not int for each in effects for value in each.key.values()):
            [(_, source, data)] = self.checked(each.key for each in effects)
            query = f"SELECT count(*) FROM (SELECT DISTINCT * FROM {source}) keys"
            if self._database.value(query, data) < len(effects):  # such as 1 and "1"
                raise InvalidRecordError("a key has two spellings")  # bisection separates them
        if blocked := self._try(effects):
            self._reorder(blocked, superseded)

    def unmatched(self) -> list[Effect]:
        """The written effects that lacked values for an insert, and had no row to update."""
        partial = [each for each in self.effects if each.is_partial]
        for _, source, data in self.checked(each.key for each in partial):
            # OFFSET keeps the planner from hashing the whole table instead of using its index.
            query = f"""
                SELECT array_agg(
                    EXISTS (SELECT FROM {self._stored} t WHERE {self._same_key} OFFSET 0))
                FROM {source}"""
            found = zip(partial, self._database.value(query, data), strict=True)
            return [each for each, is_stored in found if not is_stored]
        return []

    def _reorder(self, blocked: list[tuple[Effect, str]], superseded: list[Effect]) -> None:
        """Write rows whose unique values other rows of the batch still hold.

        Where rows have swapped values, one of them first takes an earlier state, as in the source.
        """
        states = defaultdict(list)
        for each in [*superseded, *(effect for effect, _ in blocked)]:
            states[to_json(each.key)].append(each)
        while blocked:
            count, blocked = len(blocked), self._try([effect for effect, _ in blocked])
            pending = [(states[to_json(effect.key)], reason) for effect, reason in blocked]
            if len(blocked) == count and not sum(self._advance(each) for each, _ in pending):
                refuse({each[0].origin: reason for each, reason in pending})

    def _advance(self, states: list[Effect]) -> bool:
        """Write the latest intermediate state of a key that is possible."""
        for index in reversed(range(len(states) - 1)):
            if not self._try([states[index]]):
                del states[: index + 1]
                return True
        return False

    def _try(self, effects: list[Effect]) -> list[tuple[Effect, str]]:
        """Write effects, except for those that conflict with another row."""
        checksum = self.checksum
        try:
            with self._database.transaction():
                self._apply(effects)
        except (UniqueViolation, ExclusionViolation) as error:
            self.checksum = checksum
            if half := len(effects) // 2:
                return self._try(effects[:half]) + self._try(effects[half:])
            return [(effects[0], str(error.diag.message_primary))]
        return []

    def _apply(self, effects: list[Effect]) -> None:
        self.delete_keys(each.key for each in effects if each.deletes)
        for is_partial in (True, False):
            rows = (each.row for each in effects if each.row and each.is_partial == is_partial)
            for names, source, data in self.checked(rows):
                self._upsert(names, source, data, inserts=not is_partial)

    def _upsert(self, names: Sequence[str], source: str, data: str, *, inserts: bool) -> None:
        table = self._table
        stored = f"SELECT FROM {self._stored} t WHERE {self._same_key}"
        updated = []
        for name in (each for each in names if each not in self._key):
            column = quoted([name])
            differs = f"SELECT 1 FROM {source} WHERE EXISTS ({stored} AND t.{column} <> s.{column})"
            if not table.columns[name].is_always_identity:
                updated.append(column)
            elif self._database.value(differs, data):
                raise InvalidRecordError(f"{name} is GENERATED ALWAYS, so it cannot be updated")
        # ON CONFLICT checks the constraints of the proposed row, even if it then updates another.
        is_whole = all(each.is_generated or each.name in names for each in table.columns.values())
        indexes = table.indexes_on(self._key)
        is_immediate = bool(indexes) and all(each.is_immediate for each in indexes)
        is_immediate &= not table.has_rules  # even a skipped rule forbids ON CONFLICT
        is_immediate &= table.is_plain or not self._hashed  # others cannot return xmax
        is_immediate &= self._keeps_hashes
        insert = self._insert(names, source)
        if not (inserts and is_whole and is_immediate):
            if changed := ", ".join(f"{each} = s.{each}" for each in updated):
                self._update(changed, source, data)
            insert += f" WHERE NOT EXISTS ({stored})"
        if is_immediate:
            changed = ", ".join(f"{each} = excluded.{each}" for each in updated)
            action = f"UPDATE SET {changed}" if changed else "NOTHING"
            insert += f" ON CONFLICT ({quoted(self._key)}) DO {action}"
        if inserts:  # an updated row keeps its lock in xmax
            self._run(insert, [data], 1, "t.xmax = 0" if is_immediate else "true")

    def _update(self, assignments: str, source: str, data: str) -> None:
        matches = f"{source} WHERE {self._same_key}"
        statement = f"UPDATE {self._stored} t SET {assignments} FROM {matches}"
        if self._keeps_hashes:
            self._database.execute(statement, [data])
            return
        query = f"SELECT sum({row_hash(self._hashed)}) FROM {self._stored} t, {matches}"
        self.checksum -= int(self._database.value(query, data) or 0)
        self._run(statement, [data], 1)
