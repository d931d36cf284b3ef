import psycopg
import pytest

from tests.connect.pipeline import Pipeline
from tests.support.postgres import Postgres, find_programs
from tests.support.waiting import wait_until


@pytest.fixture
def pipeline(streambus_broker, tmp_path):
    with Pipeline(streambus_broker, tmp_path) as opened:
        yield opened


class SharedPostgres(Postgres):
    def create_database(self):
        """Without `psql`: running a program as another user forks this large process."""
        name = f"test_{next(self._numbers)}"
        with psycopg.connect(self.url(), autocommit=True) as connection:
            has_strategies = connection.info.server_version >= 150_000
            connection.execute(f"create database {name}" + " strategy file_copy" * has_strategies)
        return self.url(name)


@pytest.fixture(scope="package")
def postgres():
    if not find_programs():
        pytest.skip("PostgreSQL is not installed")
    with SharedPostgres(max_prepared_transactions=2) as server:
        yield server


class Database:
    def __init__(self, url):
        self.url = url

    def execute(self, statement, parameters=None):
        """Run SQL on a new connection, and return its rows."""
        with psycopg.connect(self.url, autocommit=True) as connection:
            cursor = connection.execute(statement, parameters)
            return cursor.fetchall() if cursor.description else []


@pytest.fixture
def database(postgres, pipeline):
    """An empty database. Slots belong to the whole server, so they are dropped afterwards."""
    url = postgres.create_database()
    yield Database(url)
    pipeline.close()
    server = Database(postgres.url())
    wait_until(lambda: not server.execute("select 1 from pg_replication_slots where active"))
    server.execute("select pg_drop_replication_slot(slot_name) from pg_replication_slots")
    server.execute(f"drop database {url.rpartition('/')[2]} with (force)")
