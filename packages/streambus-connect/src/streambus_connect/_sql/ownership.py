"""What a sink that follows migrations owns of each table.

The entries are rows of the offsets table, so they commit with the data, a backup has both, and no
source captures them. Their ``connector`` is the table's quoted name, which no connector can have.

An entry's ``checksum`` is the sum of the hashes of the rows that the sink has left in the table.
Unlike a count, it notices another writer's row that has taken the place of a missing one.
"""
# ruff: noqa: S608 - names are quoted

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

import msgspec

from streambus_connect._rows.definitions import (  # noqa: TC001 - for msgspec
    SourceColumn,
    TableDefinition,
)
from streambus_connect._sql.database import Database, Table, quoted
from streambus_connect.errors import FatalError

if TYPE_CHECKING:
    from collections.abc import Sequence
    from decimal import Decimal

_HAS_COLUMNS = "SELECT 1 FROM pg_attribute WHERE attrelid = to_regclass($1) AND attname = 'owned'"
_ADD_COLUMNS = "ALTER TABLE {} ADD IF NOT EXISTS owned jsonb, ADD IF NOT EXISTS checksum numeric"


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


def hashed_columns(definition: TableDefinition) -> list[SourceColumn]:
    """The columns that a row's hash covers: the key, or all if there is none. Pure."""
    return [x for x in definition.columns if x.name in definition.key or not definition.key]


def hashed_names(table: Table, owned: Owned | None) -> list[str]:
    """The hashed columns that a table has. With rules, a write cannot return its rows. Pure."""
    columns = hashed_columns(owned.definition) if owned and not table.has_rules else ()
    return [each.name for each in columns if each.name in table.columns]


def row_hash(names: Sequence[str]) -> str:
    """SQL for the 64-bit hash of some columns of the row ``t``."""
    return f"hashtextextended(ROW({', '.join(f't.{quoted([x])}' for x in names)})::text, 0)"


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
            problem = f"a newer release has written {self._offsets}"
            raise FatalError(problem, remedy="upgrade streambus-connect") from error

    def name_of(self, topic: str) -> str | None:
        """The table that follows a topic, if exactly one does."""
        query = f"SELECT connector FROM {self._offsets} WHERE (topic, partition) = ($1, -1)"
        names = self._database.execute(query, [topic]).fetchall()
        return names[0][0] if len(names) == 1 else None

    def put(self, name: str, owned: Owned) -> None:
        """Store an entry. Its checksum stays, or begins as that of no rows."""
        self._database.execute(
            f"INSERT INTO {self._offsets} (connector, topic, partition, next_offset,"
            " fingerprint, version, owned, checksum) VALUES ($1, $2, -1, 0, 0, 1, $3, 0)"
            " ON CONFLICT (connector, topic, partition) DO UPDATE SET owned = $3",
            [name, owned.topic, msgspec.json.encode(owned).decode()],
        )

    def forget(self, name: str) -> None:
        """Remove an entry."""
        self._database.execute(f"DELETE FROM {self._entry}", [name])

    def hashed(self, table: Table) -> list[str]:
        """The columns that a table's checksum covers; none if it has no entry."""
        return hashed_names(table, self.get(table.name))

    def add_rows(self, name: str, checksum: int) -> None:
        """Add the hashes of the rows that the sink has inserted, less those of the deleted ones."""
        if checksum:
            statement = f"UPDATE {self._offsets} SET checksum = checksum + $2 WHERE connector = $1"
            self._database.execute(statement, [name, checksum])

    def _checksums(self, table: Table) -> tuple[Decimal, Decimal] | None:
        """The checksum of a table's rows, and that of its entry, as of one moment."""
        if not (owned := self.get(table.name)):
            return None
        total = f"SELECT sum({row_hash(hashed_names(table, owned))}) FROM {table.name} t"
        query = f"SELECT coalesce(({total}), 0), checksum FROM {self._entry}"
        return self._database.execute(query, [table.name]).fetchone()

    def adopt_rows(self, table: Table) -> None:
        """Regard all present rows of a table as the sink's."""
        if self.hashed(table) and (found := self._checksums(table)):
            self.add_rows(table.name, int(found[0]) - int(found[1]))

    def has_all_rows(self, table: Table) -> bool:
        """Whether a table has exactly the rows that the sink has left in it, or none."""
        found = self._checksums(table)
        return found is not None and found[0] in (0, found[1])

    def has_all(self, table: Table, topic: str) -> bool:
        """Whether all columns and rows of a table come from a topic."""
        owned = self.get(table.name)
        names = owned.definition.names if owned and owned.topic == topic else []
        return table.columns.keys() <= set(names) and self.has_all_rows(table)
