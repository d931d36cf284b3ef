"""Follows each remedy of the `sql` sink, and compares the rows.

A step is SQL or changed settings. A case without a step runs the remedy itself as SQL.
"""

from typing import Literal, NamedTuple

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from streambus_client import TopicPartition
from streambus_connect._rows.definitions import ColumnType, SourceColumn, TableDefinition
from streambus_connect._rows.tables import TableError, TableId
from streambus_connect._sql import migration, ownership, sink
from streambus_connect.errors import FatalError, OutageError

TABLE = "create table t (id int primary key, v int)"
GRANT = "grant all on schema public to clerk; grant all on t to clerk"
ID, V = SourceColumn(1, "id", ColumnType("int4")), SourceColumn(2, "v", ColumnType("int4"))
CLERK, FOLLOWS = {"user": "clerk"}, {"follow_migrations": True}


class Case(NamedTuple):
    setup: str
    settings: dict
    step: str | dict | None = None
    columns: tuple = (ID, V)


@pytest.fixture
def target(target):
    target.sql("create role clerk login")
    yield target
    target.sink.close()
    target.sql("drop schema if exists other cascade; drop owned by clerk; drop role clerk")


def start(target, *, user="postgres", options=None, **settings):
    url = make_conninfo(target.url, user=user, options=options)
    target.open(**{"mode": "cdc", "url": url, "table": "public.{table}"} | settings)


def follow(target, case, remedy):
    if isinstance(case.step, dict):
        start(target, **case.settings | case.step)
    else:
        target.sql(case.step or remedy)


def define(target, columns, topic="t"):
    target.sink.source_tables = {topic: TableId("shop", "public", "t")}
    target.sink.definitions = {topic: TableDefinition(1, columns, ("id",))}


def migrate(target, columns, topic="t"):
    define(target, columns, topic)
    target.sink.migrate(topic, target.sink.positions([TopicPartition(topic, 0)]), is_replaced=False)


def change(**row):
    return {"op": "c", "before": None, "after": row, "source": {}}


def write(target, topic="t", **row):
    target.write(change(**row), keys=[{"id": row["id"]}], topic=topic)


def stored(target, topic="t"):
    table = ".".join(target.sink.settings.table_of(topic))
    return target.sql(f"select id, v from {table} order by 1")


REFERENCE = f"{TABLE}; alter table t add foreign key (v) references t"
READ_ONLY = {"options": "-cdefault_transaction_read_only=on"}
CHECKED = {
    "check url and password": Case(TABLE, {"user": "unknown"}, {"user": "postgres"}),
    "set url to the primary": Case(TABLE, READ_ONLY, {"options": None}),
    "CREATE SCHEMA IF NOT EXISTS": Case(TABLE, {"offsets_table": "other.offsets"}),
    "AUTHORIZATION": Case("", CLERK | FOLLOWS | {"table": "other.t", "offsets_table": "other.o"}),
    "GRANT USAGE, CREATE": Case("", CLERK | FOLLOWS),
    "unset follow_migrations": Case(
        f"{TABLE}; {GRANT}", CLERK | FOLLOWS, {"follow_migrations": False}
    ),
    "unset add_columns": Case(
        f"{TABLE}; {GRANT}", CLERK | {"add_columns": True}, {"add_columns": False}
    ),
    "to skip foreign keys": Case(REFERENCE, {"triggers": True}, {"triggers": False}),
    "triggers = false to confirm": Case(REFERENCE, {}, {"triggers": False}),
    'set mode = "cdc"': Case(TABLE, {"mode": "insert"}, {"mode": "cdc"}),
    "change the table": Case(
        f"{TABLE}; alter table t add w int not null", {}, "alter table t alter w set default 0"
    ),
    "DEFERRABLE": Case(
        f"{TABLE}; alter table t add unique (v)",
        {"triggers": False},
        "alter table t drop constraint t_v_key, add unique (v) deferrable",
    ),
}


@pytest.mark.parametrize("remedy", CHECKED)
def test_remedy_of_check_lets_the_sink_write(target, remedy):
    case, [batch] = CHECKED[remedy], target.batches(change(id=1, v=2), keys=[{"id": 1}])
    samples = [batch, batch._replace(partition=1)]
    target.sql(case.setup)
    start(target, **case.settings)
    [finding] = {each for each in target.sink.check(samples) if remedy in each.remedy}
    follow(target, case, finding.remedy)
    assert not list(target.sink.check(samples))
    if target.sink.follows_migrations:
        migrate(target, case.columns)
    write(target, id=1, v=2)
    assert stored(target) == [(1, 2)]


REFUSED = {
    "add a partition": Case(
        f"{TABLE} partition by list (id)", {}, "create table p partition of t default"
    ),
    "add a primary key": Case(
        "create table t (id int, v int)", {"mode": "upsert"}, "alter table t add primary key (id)"
    ),
    "or set key": Case(
        "create table t (id int unique, v int)", {"mode": "upsert"}, {"key": ("id",)}
    ),
    "map it to another table": Case(TABLE, {"table": "streambus_offsets"}, {"table": "t"}),
}


@pytest.mark.parametrize("remedy", REFUSED)
def test_remedy_of_a_refused_write_lets_it_succeed(target, remedy):
    case = REFUSED[remedy]
    record = {"id": 1, "v": 2} if "mode" in case.settings else change(id=1, v=2)
    target.sql(case.setup)
    start(target, **case.settings)
    with pytest.raises(TableError) as caught:
        target.write(record)
    assert remedy in caught.value.finding.remedy
    follow(target, case, caught.value.finding.remedy)
    target.write(record)
    assert stored(target) == [(1, 2)]


def test_check_names_the_grant_that_a_write_lacks(target):
    target.sql(f"{TABLE}; grant all on schema public to clerk")
    start(target, **CLERK)
    with pytest.raises(OutageError, match="connect check"):
        write(target, id=1, v=2)
    [finding] = target.sink.check([])
    target.sql(finding.remedy)
    write(target, id=1, v=2)
    assert stored(target) == [(1, 2)]


def added(kind=V.type, **more):
    return ID, V, SourceColumn(3, "w", kind, **more)


PAIR, IGNORES = added(ColumnType("pair", "public")), {"exclude_fields": ("w",)}
MIGRATED = {
    "as in the source": Case("", {}, "create type pair as (a int)", PAIR),
    "or add w to exclude_fields": Case("", {}, IGNORES, PAIR),
    "add w to exclude_fields": Case("", {}, IGNORES, added(expression="1; 2")),
    "convert the column to bigint": Case(
        "alter table t alter v type numeric; update t set v = 1.4",
        {},
        "alter table t alter v type bigint",
        (ID, SourceColumn(2, "v", ColumnType("int8"))),
    ),
    "fix that in the destination": Case(
        "",
        {},
        "create function twice(n int) returns int immutable return n * 2",
        added(expression="twice(v)"),
    ),
    "own the table and the offsets table": Case(
        "grant usage on schema public to clerk; grant all on all tables in schema public to clerk",
        CLERK,
        "alter table t owner to clerk; alter table streambus_offsets owner to clerk;"
        " grant create on schema public to clerk",
        added(),
    ),
}


@pytest.fixture
def followed(target):
    start(target, **FOLLOWS)
    migrate(target, (ID, V))
    write(target, id=1, v=1)
    return target


@pytest.mark.parametrize("remedy", MIGRATED)
def test_remedy_of_a_migration_keeps_the_rows(followed, remedy):
    case = MIGRATED[remedy]._replace(settings=FOLLOWS | MIGRATED[remedy].settings)
    followed.sql(case.setup)
    start(followed, **case.settings)
    with pytest.raises(TableError) as caught:
        migrate(followed, case.columns)
    assert remedy in caught.value.finding.remedy
    follow(followed, case, caught.value.finding.remedy)
    migrate(followed, case.columns)
    write(followed, id=2, v=2)
    assert stored(followed) == [(1, 1), (2, 2)]


@pytest.mark.parametrize(
    ("remedy", "columns", "row"),
    [
        ("a sink that lacks follow_migrations", None, {"v": 2}),
        ("wait until the sink has migrated it", added(), {"v": 2}),
        ("to continue: keep the source running", (ID, V), {"v": 2, "w": 3}),
        ("fix the table, or keep the source running", (ID, V), {"v": 2**40}),
    ],
)
def test_record_is_written_once_its_definition_arrives(followed, remedy, columns, row):
    start(followed, **FOLLOWS)
    if columns:
        define(followed, columns)
    with pytest.raises(TableError, match=remedy):
        write(followed, id=2, **row)
    migrate(followed, (ID, SourceColumn(2, "v", ColumnType("int8")), added()[2]))
    write(followed, id=2, **row)
    assert followed.rows() == [(1, 1, None), (2, row["v"], row.get("w"))]


def test_migration_continues_once_the_lock_is_released(followed):
    with psycopg.connect(followed.url) as reader:
        reader.execute("table t")
        with pytest.raises(TableError, match="end the transaction that locks it"):
            migrate(followed, added())
    migrate(followed, added())
    assert followed.rows() == [(1, 1, None)]


def test_second_topic_gets_its_own_table(followed):
    with pytest.raises(TableError, match="give the topic its own table in tables"):
        migrate(followed, (ID, V), "other.t")
    start(followed, **FOLLOWS, tables={"other.t": "other.t"})
    migrate(followed, (ID, V), "other.t")
    write(followed, "other.t", id=1, v=2)
    assert (stored(followed), stored(followed, "other.t")) == ([(1, 1)], [(1, 2)])


class NewerOwned(ownership.Owned, frozen=True):
    version: Literal[2] = 2


NEWER = {
    "positions": [(sink, "_VERSION", 2)],
    "ownership": [(ownership, "Owned", NewerOwned), (migration, "Owned", NewerOwned)],
}


@pytest.mark.parametrize("layout", NEWER)
def test_upgrade_continues_in_the_tables_of_a_newer_release(target, monkeypatch, layout):
    """The newer release is this code with a higher version of one layout."""

    def run(release, columns, **row):
        with monkeypatch.context() as patch:
            for each in release:
                patch.setattr(*each)
            start(target, **FOLLOWS)
            migrate(target, columns)
            write(target, **row)

    run(NEWER[layout], (ID, V), id=1, v=1)
    offsets = target.sql("table streambus_offsets")
    with pytest.raises(FatalError) as caught:
        run([], added(), id=2, v=2, w=2)
    assert caught.value.remedy == "upgrade streambus-connect"
    assert (target.rows(), target.sql("table streambus_offsets")) == ([(1, 1)], offsets)
    run(NEWER[layout], added(), id=2, v=2, w=2)
    assert target.rows() == [(1, 1, None), (2, 2, 2)]
