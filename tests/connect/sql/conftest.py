import contextlib

import psycopg
import pytest

from streambus_client import RecordColumns
from streambus_connect import Context
from streambus_connect._rows.changes import to_json
from streambus_connect._runtime.positions import positions_after
from streambus_connect._sql.settings import SqlSettings
from streambus_connect._sql.sink import SqlSink


def encoded(value):
    return value if value is None or isinstance(value, bytes) else to_json(value)


class Target(contextlib.ExitStack):
    """An empty schema, and a sink that is called without a broker."""

    def __init__(self, url):
        super().__init__()
        self.url = url
        self._connection = self.enter_context(psycopg.connect(url, autocommit=True))
        self.sql("drop schema public cascade; create schema public")

    def sql(self, statement):
        cursor = self._connection.execute(statement)
        return cursor.fetchall() if cursor.description else []

    def open(self, columns=None, admin=None, **settings):
        if columns:
            self.sql(f"create table t ({columns})")
        context = Context("out", None, admin, ("t",))
        self.sink = SqlSink(SqlSettings(**{"url": self.url, **settings}), context)
        self.callback(self.sink.close)

    def batches(self, *values, keys=None, topic="t"):
        count = len(values)
        keys, values = [*map(encoded, keys or [None] * count)], [*map(encoded, values)]
        return [RecordColumns(topic, 0, range(count), [0] * count, keys, values, None)]

    def write(self, *values, **options):
        batches = self.batches(*values, **options)
        new = positions_after(batches)
        self.sink.write(batches, self.sink.positions(list(new)), new)

    def rows(self):
        return self.sql("select * from t order by 1")


@pytest.fixture(scope="package")
def shared_url(postgres):
    return postgres.create_database()


@pytest.fixture
def target(shared_url):
    with Target(shared_url) as opened:
        yield opened
