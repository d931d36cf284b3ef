"""Fits a topic's records to its table: the key, the converted values, and what the table lacks."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from streambus_connect._plugin import Finding
from streambus_connect._rows.changes import (
    Change,
    Origin,
    Row,
    is_envelope,
    key_of,
    refuse,
    to_json,
)
from streambus_connect._rows.offsets import OFFSETS_COLUMNS
from streambus_connect._rows.reader import MALFORMED, RowReader, exact_doubles, origins_of
from streambus_connect._sql.database import Table, quoted
from streambus_connect._sql.settings import NAME_BYTES_MAX, SqlSettings
from streambus_connect._sql.values import UNCONVERTED, converter, likely_type, wide_type
from streambus_connect.errors import InvalidRecordError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_client import RecordColumns

_SYSTEM_COLUMNS = ("tableoid", "xmin", "cmin", "xmax", "cmax", "ctid")


def _is_column_name(name: str) -> bool:
    fits = 0 < len(name.encode()) <= NAME_BYTES_MAX
    return fits and "\0" not in name and name not in _SYSTEM_COLUMNS


def comparable(
    settings: SqlSettings, table: Table, rows: list[Row], *, are_keys: bool
) -> list[Row]:
    """Convert keys, or the written fields of whole rows, or raise `InvalidRecordError`."""
    columns = [table.columns[each] for each in rows[0] if each in table.columns]
    if not are_keys:
        columns = [x for x in columns if settings.writes(x.name) and not x.is_generated]
    if not columns or (are_keys and len(columns) < len(rows[0])):
        raise InvalidRecordError(f"{table.name} lacks the columns {quoted(rows[0])}")
    converters = [(each.name, converter(each)) for each in columns]
    try:
        return [
            {x: to(row[x]) if to and row[x] is not None else row[x] for x, to in converters}
            for row in rows
        ]
    except MALFORMED as error:
        raise InvalidRecordError(str(error)) from error


class Plan:
    """The decoded records of one topic. It raises `InvalidRecordError`, and runs no SQL.

    Attributes:
        table: The destination.
        key: The columns that identify a row; empty if rows are only added and removed.
        wider_key: The fields of the record key, if it has more than the primary key that is used.
        changes: What to write. Deletes that the settings ignore are left out.
        fields: The names of the key and of all fields, in order.
        missing: The values other than null of each field that has no column.
    """

    def __init__(
        self, settings: SqlSettings, reader: RowReader, table: Table, batches: list[RecordColumns]
    ) -> None:
        self._settings, self.table = settings, table
        self._reader, self._batches = reader, batches
        self.wider_key: list[str] = []
        self.key = [] if settings.mode == "insert" else self._find_key(reader, batches)
        if settings.mode == "insert":
            values = zip(origins_of(batches), reader.values(batches), strict=True)
            changes = [Change(origin, None, row) for origin, row in values if row is not None]
            invalid = [each.origin for each in changes if not isinstance(each.row, dict)]
            refuse(dict.fromkeys(invalid, "the row is not a JSON object"))
        else:
            changes = reader.changes(batches, envelopes=settings.mode == "cdc", key=self.key)
        self.changes = [each for each in changes if settings.deletes or each.row is not None]
        self._rows = [(each.origin, each.row) for each in changes if each.row is not None]
        self.fields = dict.fromkeys(self.key)
        for _, row in self._rows:
            self.fields |= row
        self.missing = {
            name: self._values(name)
            for name in self.fields
            if name not in table.columns and (settings.writes(name) or name in self.key)
        }

    def _find_key(self, reader: RowReader, batches: list[RecordColumns]) -> list[str]:
        """Prefer the setting, then a record key that is unique in the table, then its own key.

        Changes without a record key may give two rows the same deferrable key for a moment.
        Changes whose record key has gained columns could overwrite each other by the old key.
        """
        if self._settings.key:
            return list(self._settings.key)
        primary, indexes = self.table.primary_key, self.table.indexes
        is_deferrable = any(each.is_primary and not each.is_immediate for each in indexes)
        if primary and self._settings.mode == "cdc":
            if is_deferrable and not any(any(each.keys) for each in batches):
                return []
            with suppress(InvalidRecordError):
                for found in reader.last_keys(batches):
                    if isinstance(found, dict) and found.keys() > set(primary):
                        table = self.table
                        if (
                            self._settings.follow_migrations
                            or not table.is_plain
                            or table.indexes_on(found)
                        ):
                            return list(found)
                        self.wider_key = list(found)
                        return primary
        if not primary or len(indexes) > 1:
            with suppress(InvalidRecordError):
                found = reader.first_key(batches)
                if isinstance(found, dict) and (not primary or self.table.indexes_on(found)):
                    return list(found)
        return primary

    def wider_key_finding(self) -> Finding:
        """The risk of `wider_key`. A partitioned source has such a key, although its IDs differ."""
        problem = f"rows with different record keys may share the primary key of {self.table.name}"
        key = quoted(self.wider_key)
        return Finding(
            problem, f"make ({key}) its primary key, as in the records, or set key", False
        )

    def first_keys(self) -> list[Row] | None:
        """The first record key of each primary key; None if a record would replace another row.

        A stored row is the same row only if it has all columns of that record key.
        """
        keys = dict(zip(origins_of(self._batches), self._reader.keys(self._batches), strict=True))
        first: dict[bytes, Row] = {}
        present: dict[bytes, Row | None] = {}
        for change in self.changes:
            if not (isinstance(key := keys[change.origin], dict) and key.keys() >= set(self.key)):
                continue
            key = {x: key.get(x, (change.row or {}).get(x)) for x in self.wider_key}
            identity = to_json([key[each] for each in self.key])
            if present.get(identity) not in (None, key):
                return None
            first.setdefault(identity, key)
            present[identity] = None if change.row is None else key
        return list(first.values())

    def _values(self, name: str) -> list[Any]:
        if not _is_column_name(name):
            reason = f"{name!r:.80} cannot be a column's name; add it to exclude_fields"
            refuse({origin: reason for origin, row in self._rows if name in row})
        keys = [each.key for each in self.changes if isinstance(each.key, dict)]
        rows = [*(row for _, row in self._rows), *keys]
        return [row[name] for row in rows if row.get(name) is not None]

    def has_null(self, name: str) -> bool:
        """Whether a row would leave a column NULL. An unchanged TOAST value does not."""
        return any(
            each.row and each.row.get(name) is None and (name in each.row or not each.is_partial)
            for each in self.changes
        )

    def alteration(self) -> str | None:
        """SQL that adds the missing columns. With ``add_columns``, a field waits for a value."""
        is_automatic = self._settings.add_columns
        type_of = wide_type if is_automatic else likely_type
        added = ", ".join(
            f"ADD COLUMN IF NOT EXISTS {quoted([name])} {type_of(values)}"
            for name, values in self.missing.items()
            if values or not is_automatic
        )
        return f"ALTER TABLE {self.table.name} {added};" if added else None

    def obstacles(self) -> Iterator[Finding]:
        """What an operator must change before the records can be written."""
        table, settings, key = self.table.name, self._settings, quoted(self.key)
        if OFFSETS_COLUMNS.issubset(self.table.columns):
            remedy = "remove its topic from topics, or map it to another table"
            yield Finding(f"{table} is an offsets table, which records must not change", remedy)
        elif settings.mode != "cdc" and is_envelope(self.missing) and "source" in self.missing:
            yield Finding(f"the records for {table} are Debezium envelopes", 'set mode = "cdc"')
        elif not self.table.columns:
            parts = [f"{quoted([name])} {likely_type(each)}" for name, each in self.missing.items()]
            parts += [f"PRIMARY KEY ({key})"] * bool(key)
            remedy = f"CREATE TABLE {table} ({', '.join(parts)});" if self._rows else "create it"
            yield Finding(f"the table {table} does not exist", remedy)
        elif miscased := self._miscased():
            for column, name in miscased.items():
                remedy = f"ALTER TABLE {table} RENAME {quoted([column])} TO {quoted([name])};"
                yield Finding(f"the field {name} and its column in {table} differ in case", remedy)
        else:
            if not settings.add_columns and (alteration := self.alteration()):
                yield Finding(f"{table} has no column {quoted(self.missing)}", alteration)
            if key and self.table.is_plain and not self.table.indexes_on(self.key):
                remedy = f"ALTER TABLE {table} ADD UNIQUE ({key});"
                yield Finding(f"{table} has no unique constraint on its key", remedy)
            if not key and settings.mode == "upsert" and self.changes:
                yield Finding(f"{table} has no key", "add a primary key, or set key")

    def _miscased(self) -> dict[str, str]:
        """Unused columns, each with the field of its name. A second column would split the data."""
        unused = {each.lower(): each for each in self.table.columns if each not in self.fields}
        return {unused[each.lower()]: each for each in self.missing if each.lower() in unused}

    def convert(self) -> None:
        """Reduce the changes to the columns that are written, and convert their values."""
        invalid: dict[Origin, str] = {}
        old_rows: list[tuple[Origin, Row]] = []
        for each in self.changes:
            if not self.key and each.op in ("u", "d") and not each.before:
                invalid[each.origin] = "without a key, the source needs REPLICA IDENTITY FULL"
            elif self.key and (each.key is not None or each.row is None):
                try:
                    each.key = key_of(each, self.key)
                    old_rows.append((each.origin, each.key))
                except ValueError as error:
                    invalid[each.origin] = str(error)
            if each.before:
                each.before = {name: each.before.get(name) for name in self.key} or each.before
                old_rows.append((each.origin, each.before))
        rows = self._rows + old_rows
        for name in set(self.fields).union(*(row for _, row in old_rows)):
            invalid |= self._convert_field(name, rows)
        refuse(invalid)

    def _convert_field(self, name: str, rows: list[tuple[Origin, Row]]) -> dict[Origin, str]:
        column, invalid = self.table.columns.get(name), {}
        is_written = column and not column.is_generated and self._settings.writes(name)
        if not column or not (is_written or name in self.key):
            for _, row in rows:
                row.pop(name, None)
        elif convert := converter(column):
            is_double = column.base == "float8" and not column.delimiter
            if is_double and exact_doubles([row.get(name) for _, row in rows]):
                return {}
            as_is = None if column.delimiter else UNCONVERTED.get(column.base)
            for origin, row in rows:
                if (value := row.get(name)) is not None and type(value) is not as_is:
                    try:
                        row[name] = convert(value)
                    except MALFORMED as error:
                        invalid[origin] = f"{name} is not a valid {column.declared}: {error}"
        return invalid
