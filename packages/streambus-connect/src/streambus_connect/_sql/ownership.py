"""What a sink that follows migrations owns of each table.

The entries are rows of the offsets table, so they commit with the data, a backup has both, and no
source captures them. Their ``connector`` is the table's quoted name, which no connector can have.
"""
# ruff: noqa: S608 - names are quoted

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

import msgspec

from streambus_connect._rows.definitions import TableDefinition  # noqa: TC001 - for msgspec
from streambus_connect.errors import FatalError

if TYPE_CHECKING:
    from streambus_connect._sql.database import Database, Table

_HAS_COLUMNS = "SELECT 1 FROM pg_attribute WHERE attrelid = to_regclass($1) AND attname = 'owned'"
_ADD_COLUMNS = "ALTER TABLE {} ADD IF NOT EXISTS owned jsonb, ADD IF NOT EXISTS row_count bigint"


class Owned(msgspec.Struct, frozen=True):
    """The sink's part of a table.

    Attributes:
        topic: The topic that the table follows.
        definition: The source's definition that the table has. Other columns are not the sink's.
        is_created: Whether the sink has created the table, and may drop it.
        ignored: The names of the source's columns that the settings omit, by their numbers.
    """

    topic: str
    definition: TableDefinition
    is_created: bool
    ignored: dict[int, str] = msgspec.field(default_factory=dict)
    version: Literal[1] = 1


class Ownership:
    """Reads and writes the entries within the caller's transaction. A name is a table's, as SQL."""

    def __init__(self, database: Database, offsets: str) -> None:
        self._database, self._offsets = database, offsets
        self._entry = f"{offsets} WHERE connector = $1"
        self._is_prepared = bool(database.value(_HAS_COLUMNS, offsets))

    def prepare(self) -> None:
        """Add the entries' columns to the offsets table."""
        if not self._is_prepared:
            self._database.lock_table(self._offsets)
            self._database.execute(_ADD_COLUMNS.format(self._offsets))

    def get(self, name: str) -> Owned | None:
        """A table's entry."""
        query = f"SELECT owned::text FROM {self._entry}"
        text = self._is_prepared and self._database.value(query, name)
        try:
            return msgspec.json.decode(text, type=Owned) if text else None
        except msgspec.DecodeError as error:
            problem = f"a newer release has written {self._offsets}; upgrade this one"
            raise FatalError(problem) from error

    def name_of(self, topic: str) -> str | None:
        """The table that follows a topic, if exactly one does."""
        query = f"SELECT connector FROM {self._offsets} WHERE (topic, partition) = ($1, -1)"
        names = self._database.execute(query, [topic]).fetchall()
        return names[0][0] if len(names) == 1 else None

    def put(self, name: str, owned: Owned, row_count: int | None = None) -> None:
        """Store an entry. Without ``row_count``, the number of the sink's rows stays."""
        self._database.execute(
            f"INSERT INTO {self._offsets} AS t (connector, topic, partition, next_offset,"
            " fingerprint, version, owned, row_count)"
            " VALUES ($1, $2, -1, 0, 0, 1, $3, coalesce($4::int8, 0))"
            " ON CONFLICT (connector, topic, partition)"
            " DO UPDATE SET owned = $3, row_count = coalesce($4::int8, t.row_count)",
            [name, owned.topic, msgspec.json.encode(owned).decode(), row_count],
        )

    def forget(self, name: str) -> None:
        """Remove an entry."""
        self._database.execute(f"DELETE FROM {self._entry}", [name])

    def add_rows(self, name: str, count: int) -> None:
        """Count the rows that the sink has inserted, less those that it has deleted."""
        if count and self._is_prepared:
            total = "row_count = greatest(row_count + $2, 0)"
            statement = f"UPDATE {self._offsets} SET {total} WHERE connector = $1"
            self._database.execute(statement, [name, count])

    def has_all_rows(self, name: str) -> bool:
        """Whether a table has just as many rows as the sink has left in it, or none."""
        query = f"SELECT (SELECT count(*) FROM {name}) IN (0, row_count) FROM {self._entry}"
        return bool(self._database.value(query, name))

    def has_all(self, table: Table, topic: str) -> bool:
        """Whether all columns and rows of a table come from a topic."""
        owned = self.get(table.name)
        names = owned.definition.names if owned and owned.topic == topic else []
        return table.columns.keys() <= set(names) and self.has_all_rows(table.name)
