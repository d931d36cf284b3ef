"""An exactly-once source and sink for SQLite. Use them as ``type = "sqlite_plugins:RowSource"``."""

import sqlite3
from contextlib import closing
from dataclasses import dataclass

from streambus_client import RecordColumns, TopicPartition
from streambus_connect import Limits, Position, Positions, Sink, Source, SourceRecord
from streambus_connect.errors import ConflictError, InvalidRecordError

SCHEMA = """
create table events (id integer primary key autoincrement, value blob not null);
create table positions (topic, part, next, fingerprint, primary key (topic, part));
"""


@dataclass
class Settings:
    """The keys of the connector's section."""

    path: str


def _open(plugin: Source | Sink) -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect(plugin.context.folder / plugin.settings.path))


class RowSource(Source):
    """Reads new rows. Its position is the last row's id."""

    settings: Settings

    def open(self, position: int | None) -> None:
        """Resume after the position."""
        self.last = position or 0

    def read(self, limits: Limits) -> tuple[list[SourceRecord], int]:
        """Return the next rows."""
        with _open(self) as database:
            query = "select id, value from events where id > ? order by id limit ?"
            rows = database.execute(query, (self.last, limits.records_max)).fetchall()
        self.last = rows[-1][0] if rows else self.last
        return [SourceRecord("events", value) for _, value in rows], self.last


class RowSink(Sink):
    """Inserts rows and positions in one transaction."""

    settings: Settings

    def positions(self, partitions: list[TopicPartition]) -> Positions:
        """Read the stored positions."""
        with _open(self) as database:
            rows = database.execute("select * from positions").fetchall()
        return {TopicPartition(*r[:2]): Position(*r[2:]) for r in rows if r[:2] in partitions}

    def write(self, batches: list[RecordColumns], old: Positions, new: Positions) -> None:
        """Take the write lock, compare the positions, and write."""
        with _open(self) as database, database:
            database.execute("begin immediate")
            if self.positions(list(new)) != old:
                raise ConflictError("another task has written these partitions")
            moved = [(*where, *position) for where, position in new.items()]
            database.executemany("replace into positions values (?, ?, ?, ?)", moved)
            values = [(value,) for batch in batches for value in batch.values]
            try:
                database.executemany("insert into events (value) values (?)", values)
            except sqlite3.IntegrityError as error:
                raise InvalidRecordError(str(error)) from error
