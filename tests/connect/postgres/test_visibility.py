"""The server streams a transaction before other sessions can see its DDL."""

import json
import threading
from contextlib import closing, contextmanager

import pytest

from streambus_connect._postgres import reader, visibility
from streambus_connect._postgres.connection import Connection
from streambus_connect._postgres.settings import PostgresSettings
from streambus_connect._postgres.visibility import counts_as_standby, is_migrating
from streambus_connect.errors import OutageError
from tests.connect.postgres.driver import TABLE, events, ids
from tests.support.postgres import Postgres, find_programs
from tests.support.waiting import wait_until

ADD_COLUMN = "alter table t add n int; insert into t values (2, 'b', 5)"
WAITING = "select pid from pg_stat_activity where wait_event = 'SyncRep'"
KEYLESS = "create table t (id int, v text); alter table t replica identity full"


@pytest.fixture(scope="module")
def postgres():
    """Only sessions that ask for it wait for the standby, which does not exist."""
    if not find_programs():
        pytest.skip("PostgreSQL is not installed")
    with Postgres(
        synchronous_standby_names="standby", synchronous_commit="local", max_prepared_transactions=1
    ) as server:
        yield server


@contextmanager
def committing(shop, statement):
    """Yield a function that finishes a commit which is in the WAL, but not visible."""

    def finish():
        shop.sql(f"select pg_cancel_backend(pid) from ({WAITING}) w")

    session = threading.Thread(target=shop.sql, args=("set synchronous_commit = on", statement))
    session.start()
    try:
        wait_until(lambda: shop.sql(WAITING))
        yield finish
    finally:
        finish()
        session.join()


def drain_until(shop, finish):
    """Give the source time to meet the unfinished commit."""
    timer = threading.Timer(0.5, finish)
    timer.start()
    records = shop.drain()
    timer.join()
    return records + shop.drain()


def drain_during(shop, statement):
    with committing(shop, statement) as finish:
        return drain_until(shop, finish)


@pytest.mark.parametrize(
    ("table", "migration"),
    [
        (TABLE, "alter table t add n int"),
        (TABLE, "create domain number as int; alter table t add n number"),
        (TABLE, "savepoint inner_one; alter table t add n int; release inner_one"),
        (f"{KEYLESS}; alter table t add n int", "alter table t add primary key (id)"),
        (
            f"{KEYLESS}; alter table t add n int, alter id set not null",
            "create unique index on t (id)",
        ),
    ],
    ids=["column", "type", "savepoint", "key", "index"],
)
def test_rows_of_a_migration_get_its_definition(shop, monkeypatch, table, migration):
    monkeypatch.setattr(reader, "RECONCILE_S", 0)
    shop.sql(table)
    shop.open().drain()
    statement = f"begin; {migration}; insert into t values (2, 'b', 5); commit"
    first = drain_during(shop, statement)[0]
    assert (first.key, json.loads(first.value)["op"]) == (b'{"id":2}', "c")
    assert events([first])[0]["after"] == {"id": 2, "v": "b", "n": 5}
    assert not shop.states()


def test_prepared_migration_is_awaited_too(shop):
    shop.sql(TABLE)
    shop.open().drain()
    shop.sql(f"begin; {ADD_COLUMN}; prepare transaction 'migration'")
    assert ids(drain_during(shop, "commit prepared 'migration'")) == [2]
    assert not shop.states()


@pytest.mark.parametrize("application", ["source", "standby"])
def test_root_gets_the_exclusion_of_a_table_that_a_migration_attaches(
    shop, monkeypatch, application
):
    monkeypatch.setattr(reader, "RECONCILE_S", 600)
    shop.settings["url"] += f"?application_name={application}"
    shop.sql(f"{TABLE} partition by list (id)", "create table p (id int primary key, v text)")
    shop.open(exclude_columns=("public.p.v",)).drain()
    statement = "alter table t attach partition p default; insert into t values (1, 'secret')"
    assert [each["after"] for each in events(drain_during(shop, statement))] == [{"id": 1}]


def test_snapshot_withholds_a_column_that_it_sees_before_the_catalog_does(shop):
    shop.sql(TABLE, "insert into t values (1, 'a')")
    shop.open(exclude_columns=("public.t.v",))
    blocked = "select 1 from pg_stat_activity where {} = any (pg_blocking_pids(pid))"
    with shop.connect() as first, shop.connect() as second:
        first.execute("select pg_current_xact_id()")
        assert not shop.read()
        for old, new in ((first, second), (second, first)):  # a new slot waits for two generations
            new.execute("select pg_current_xact_id()")
            old.commit()
            query = blocked.format(new.info.backend_pid)
            wait_until(lambda query=query: not shop.read() and shop.sql(query))
        with committing(shop, "alter table t add n text default 'secret'") as finish:
            first.commit()
            records = drain_until(shop, finish)
    assert [each["after"] for each in events(records)] == [{"id": 1}]
    assert shop.states() == [("public.t", "withheld", "excluded")]


def test_stuck_commit_is_an_outage_after_the_earlier_changes(shop, monkeypatch):
    monkeypatch.setattr(visibility, "WAIT_S_MAX", 0.2)
    shop.sql(TABLE)
    shop.open().drain()
    shop.sql("insert into t values (1)")
    with committing(shop, ADD_COLUMN):
        assert ids(wait_until(lambda: shop.read(wait_s=1))) == [1]
        for _ in range(2):
            with pytest.raises(OutageError, match="synchronous standbys"):
                shop.drain()
            shop.open()
    assert [each["after"] for each in events(shop.drain())] == [{"id": 2, "v": "b", "n": 5}]
    assert not shop.states()


def test_changes_without_ddl_do_not_wait_for_a_standby(shop):
    shop.sql(TABLE, "create table other (id int)")
    shop.open(tables=("public.t",)).drain()
    with shop.connect() as unrelated:
        unrelated.execute("alter table other add n int")
        with committing(shop, "insert into t values (1); select from t for update"):
            assert ids(shop.drain()) == [1]


@pytest.mark.parametrize(
    ("statement", "is_ddl"),
    [
        ("alter table t drop v", True),
        ("create publication p for table t", True),
        ("alter type mood add value 'b'", True),
        ("set transaction isolation level serializable; select from t; delete from t", False),
        ("insert into t values (1); select pg_advisory_xact_lock(1); notify changes", False),
    ],
)
def test_only_ddl_counts_as_a_migration(shop, statement, is_ddl):
    shop.sql(TABLE, "create type mood as enum ('a')")
    with closing(Connection(PostgresSettings(**shop.settings))) as source, shop.connect() as other:
        other.execute(statement)
        [xid] = other.execute("select pg_current_xact_id()::xid::text").fetchone()
        assert is_migrating(source, int(xid)) == is_ddl
        other.commit()
        assert not is_migrating(source, int(xid))


def test_source_does_not_wait_for_a_commit_that_waits_for_it(shop):
    shop.sql(TABLE)
    shop.open(url=f"{shop.url}?application_name=Standby").drain()
    with committing(shop, ADD_COLUMN):
        assert ids(shop.drain()) == [2]
        wait_until(lambda: not (shop.read() or shop.sql(WAITING)))


@pytest.mark.parametrize(
    ("names", "counts"),
    [
        ("*", True),
        ('ANY 1 (east, "*")', True),
        ('FIRST 2(east,"Streambus-Connect")', True),
        ("", False),
        ('east, "streambus-connect 2", "a*"', False),
    ],
)
def test_standby_names_are_matched_as_the_server_does(names, counts):
    assert counts_as_standby(names, "streambus-connect") == counts
