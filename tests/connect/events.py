"""The SQLite database of the example plugins, through which the runtime is tested."""

import sqlite3
from contextlib import closing, contextmanager

from examples.connect.sqlite_plugins import SCHEMA

SOURCE = "examples.connect.sqlite_plugins:RowSource"
SINK = "examples.connect.sqlite_plugins:RowSink"


def numbers(*bounds):
    return [b"%d" % each for each in range(*bounds)]


class Events:
    def __init__(self, folder):
        self.path = str(folder / "events.db")
        with self._connect() as database:
            database.executescript(f"pragma journal_mode=wal; {SCHEMA}")

    def _connect(self):
        return closing(sqlite3.connect(self.path, timeout=60))

    @contextmanager
    def locked(self):
        """Keep all other connections from holding a lock, readers included."""
        with self._connect() as database:
            database.executescript("pragma locking_mode=exclusive; begin exclusive")
            yield

    def execute(self, statement):
        with self._connect() as database, database:
            return database.execute(statement).fetchall()

    def add(self, values):
        with self._connect() as database, database:
            database.executemany("insert into events (value) values (?)", zip(values))

    def values(self):
        return [value for (value,) in self.execute("select value from events order by id")]
