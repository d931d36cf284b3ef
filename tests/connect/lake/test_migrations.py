"""A Delta table follows the migrations of its source."""

import time
from datetime import date
from functools import cache

import psycopg
import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake
from msgspec import json

from streambus_connect._rows.definitions import ColumnType, SourceColumn, TableDefinition
from streambus_connect._rows.tables import MigrationError
from streambus_connect._runtime.markers import MARKER_TOPIC
from streambus_connect._runtime.positions import positions_after
from streambus_connect.errors import ConflictError
from tests.connect.lake.lakes import WHERE, Lake, batch
from tests.connect.lake.test_delta import apply, envelope


@pytest.fixture
def lake(tmp_path):
    return Lake(tmp_path, "delta", mode="cdc", follow_migrations=True)


def migrate(lake, *, is_replaced=False, former=(), key=("id",), at=None, **types):
    named = enumerate(({"id": "int4"} | types).items())
    columns = tuple(SourceColumn(n, name, ColumnType(kind)) for n, (name, kind) in named if kind)
    sink = lake.sink()
    sink.definitions = {"t": TableDefinition(1, columns, key, former)}
    return sink.migrate("t", sink.positions([WHERE]) if at is None else at, is_replaced=is_replaced)


def test_table_equals_postgres_after_each_migration(pipeline, database, tmp_path):
    lake = Lake(tmp_path, "delta", mode="cdc", topics=["in.*"], follow_migrations=True)
    database.execute(
        "create table t (id int primary key, a text, b int, price numeric(5,2), data bytea[]);"
        "insert into t values (1, '7', 1, 9.5, '{x}'), (2, '8', 0, null, null)"
    )
    pipeline.start(pipeline.source(type="postgres", url=database.url, tables=["public.t"]))
    running = pipeline.start(lake.file)
    topic = "in.public.t"
    copied = cache(lambda _commits: lake.rows(topic))
    for statement in (
        "select",
        "alter table t add at timestamp; update t set at = now()",
        "alter table t add day date; update t set day = now(), b = 1-b; alter table t drop day",
        (
            "alter table t alter a type int using a::int, alter b type bool using b > 0;"
            "alter table t rename price to cost; update t set a = a + 1"
        ),
        (
            "update t set a = a + 1; alter table t drop data, alter cost type numeric(9,2);"
            "update t set cost = 1234567"
        ),
        (
            "alter table t drop id; alter table t rename a to id;"
            "alter table t alter id type text, add primary key (id); update t set b = not b"
        ),
        "truncate t; insert into t values ('x')",
    ):
        print(statement)
        database.execute(statement)
        query = "select attname from pg_attribute where attrelid = 't'::regclass and attnum > 0"
        names = [
            name for [name] in database.execute(f"{query} and not attisdropped order by attnum")
        ]
        rows = [dict(zip(names, x, strict=True)) for x in database.execute("table t order by id")]
        running.wait(
            lambda rows=rows: copied(len(list(lake.root.glob("*/_delta_log/*.json")))) == rows
        )
    running.wait(lambda: running.status.is_healthy)


def follow(pipeline, database, tmp_path):
    lake = Lake(tmp_path, "delta", mode="cdc", topics=["in.*"], follow_migrations=True)
    database.execute("create table t (id int primary key); insert into t values (0)")
    source = pipeline.start(pipeline.source(type="postgres", url=database.url, tables=["public.*"]))
    sink = pipeline.start(lake.file)
    sink.wait_for_records(1)
    return lake, source, sink


@pytest.mark.parametrize("is_removed", [False, True])
def test_changes_before_a_first_snapshot_wait_for_their_types(
    pipeline, database, tmp_path, is_removed
):
    lake, source, sink = follow(pipeline, database, tmp_path)
    with psycopg.connect(database.url) as other:
        other.execute("select txid_current()")  # the snapshot waits for this transaction
        database.execute("create table n (id int primary key, data bytea)")
        source.wait(lambda: any(each.table == "public.n" for each in source.status.tables))
        database.execute("insert into n values (1, 'x')")
        sink.wait(lambda: sink.status.tables or lake.rows("in.public.n"))
        sink.wait(lambda: sink.status.is_healthy)
        if is_removed:  # then no type will come
            source.stop()
            pipeline.producer.send(MARKER_TOPIC, None, key=b"in/in.public.n")
    data = "eA==" if is_removed else b"x"
    assert sink.wait(lambda: lake.rows("in.public.n")) == [{"id": 1, "data": data}]


def test_column_that_exists_only_briefly_stops_no_table(pipeline, database, tmp_path):
    database.execute("create table other (id int primary key)")
    lake, _, sink = follow(pipeline, database, tmp_path)
    with psycopg.connect(database.url, autocommit=True) as each:
        for n, life_s in enumerate([0.04, 0.06, 0.02], 1):
            each.execute(f"alter table t add x{n} date; update t set x{n} = now(), id = {n}")
            time.sleep(life_s)
            each.execute(  # the insert makes the source read the catalog again
                f"alter table t drop x{n}; alter table other add x{n} int;"
                f"insert into other values ({n})"
            )
            sink.wait(lambda n=n: lake.rows("in.public.t") == [{"id": n}])


def test_snapshot_restores_a_type_that_a_swapped_column_has_widened(lake):
    migrate(lake, a="text", b="date")
    row = {"id": 1, "b": "x", "a": "2026-01-02Z"}
    apply(lake, ("c", row))
    migrate(lake, b="text", a="date", is_replaced=True)
    apply(lake, ("r", row))
    assert lake.rows() == [row | {"a": date(2026, 1, 2)}]


def test_change_waits_for_the_type_of_its_new_column(lake):
    def write():
        sink = lake.sink()
        stored = DeltaTable(lake.root / "t").metadata().configuration["streambus.definition"]
        sink.definitions = {"t": json.decode(stored, type=TableDefinition)}
        batches = [batch([envelope("c", {"id": 1, "day": "2026-01-02Z"})], keys=[{"id": 1}])]
        sink.write(batches, {}, positions_after(batches))

    migrate(lake)
    with pytest.raises(MigrationError, match="no definition for the column day"):
        write()
    migrate(lake, day="date")
    write()
    assert lake.rows() == [{"id": 1, "day": date(2026, 1, 2)}]


def test_values_are_discarded_only_before_a_snapshot_and_by_the_owner(lake):
    migrate(lake, a="text")
    apply(lake, ("c", {"id": 1, "a": "x"}))
    with pytest.raises(MigrationError):
        migrate(lake, a="int4")
    with pytest.raises(ConflictError):
        migrate(lake, a="int4", is_replaced=True, at={})
    assert lake.rows() == [{"id": 1, "a": "x"}]
    migrate(lake, a="int4", is_replaced=True)
    assert lake.rows() == [{"id": 1, "a": None}]
    migrate(lake, id="text", a="int4", is_replaced=True)
    assert lake.rows() == []


def test_swapped_names_are_not_swapped_again_after_a_crash(lake):
    migrate(lake, a="text", b="int4")
    apply(lake, ("c", {"id": 1, "a": "x", "b": 2}))
    migrate(lake, b="text", a="int4")
    max(lake.root.glob("t/_delta_log/*.json")).unlink()  # the commit after the rewrite
    migrate(lake, b="text", a="int4")
    assert lake.rows() == [{"id": 1, "b": "x", "a": 2}]


def test_unread_changes_keep_their_dropped_key_and_restore_no_other_column(lake):
    migrate(lake, a="text", b="text")
    apply(lake, ("c", {"id": 1, "a": "x", "b": "x"}))
    for _ in range(2):
        assert migrate(lake, id=None, a="text", key=(), former=("id", "b"))
    apply(lake, ("u", {"id": 1, "a": "y", "b": "y"}))
    assert lake.rows() == [{"id": 1, "a": "y"}]


def test_existing_table_keeps_its_types_and_the_users_columns(lake):
    write_deltalake(lake.root / "t", pa.table({"id": [1], "a": ["x"], "note": ["y"]}))
    apply(lake, ("u", {"id": 1, "day": "2026-01-02Z"}))
    migrate(lake, day="date", a="text", is_replaced=True)
    assert "dropped columns a" in migrate(lake, day="date", former=("a",)).problem
    assert lake.rows() == [{"id": 1, "a": "x", "note": "y", "day": "2026-01-02Z"}]
    lake = Lake(lake.root.parent, "delta", mode="cdc", follow_migrations=True, exclusive=True)
    assert not migrate(lake, day="date", former=("a",), is_replaced=True)
    assert lake.rows() == [{"id": 1, "note": "y", "day": "2026-01-02Z"}]


def test_rename_does_not_replace_the_users_column(lake):
    write_deltalake(lake.root / "t", pa.table({"id": [1], "a": ["x"], "note": ["y"]}))
    migrate(lake, a="text")
    with pytest.raises(MigrationError, match="your column note"):
        migrate(lake, note="text", former=("a",), is_replaced=True)
    assert lake.rows() == [{"id": 1, "a": "x", "note": "y"}]


def test_added_column_does_not_take_over_the_users_values(lake):
    rows = pa.table({"id": [1], "prepared": pa.nulls(1, pa.string()), "note": ["y"]})
    write_deltalake(lake.root / "t", rows)
    migrate(lake)
    migrate(lake, prepared="text")
    for step in (
        lambda: apply(lake, ("u", {"id": 1, "note": "before its definition"})),
        lambda: migrate(lake, prepared="text", note="text"),
        lambda: migrate(lake, prepared="text", note="int4", is_replaced=True),
        lambda: migrate(lake, prepared="text", former=("note",)),
    ):
        with pytest.raises(MigrationError, match="your column note"):
            step()
    assert lake.rows() == rows.to_pylist()
    renamed = rows.rename_columns({"note": "mine"})
    write_deltalake(lake.root / "t", renamed, mode="overwrite", schema_mode="overwrite")
    migrate(lake, prepared="text", note="text")
    apply(lake, ("u", {"id": 1, "prepared": "p", "note": "n"}))
    assert lake.rows() == [{"id": 1, "prepared": "p", "mine": "y", "note": "n"}]


def test_changed_partition_column_pauses_the_topic(lake):
    DeltaTable.create(lake.root / "t", pa.schema({"id": "int64", "a": "string"}), partition_by="a")
    migrate(lake, a="text")
    apply(lake, ("c", {"id": 1, "a": "x"}))
    with pytest.raises(MigrationError, match="partition column a"):
        migrate(lake, b="text")
    positions, rows = lake.sink().positions([WHERE]), pa.Table.from_pylist(lake.rows())
    write_deltalake(
        lake.root / "t", rows, mode="overwrite", schema_mode="overwrite", partition_by=[]
    )
    migrate(lake, b="text")
    assert (lake.rows(), lake.sink().positions([WHERE])) == ([{"id": 1, "b": "x"}], positions)


def test_column_may_become_a_timestamp_without_a_zone_and_then_text(lake):
    migrate(lake, a="text")
    migrate(lake, a="timestamp", is_replaced=True)
    rows = [{"id": 1, "a": "2026-01-02T03:04:00.5Z"}, {"id": 2, "a": "infinity"}]
    for row in rows:
        apply(lake, ("c", row))
    assert lake.rows() == rows
