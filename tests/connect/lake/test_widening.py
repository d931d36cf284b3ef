"""Columns whose first values mislead."""

import json
from decimal import Decimal
from math import inf, nan

import duckdb
import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake
from deltalake.exceptions import CommitFailedError

from streambus_client import Avro, Topic
from streambus_connect import Position
from streambus_connect._delta.table import Table
from streambus_connect._lake.scalars import Mark, marked
from streambus_connect._lake.store import Folder
from streambus_connect.errors import InvalidRecordError
from tests.connect.lake.lakes import WHERE, Lake
from tests.connect.postgres import samples

typed = pytest.mark.parametrize("kind", ["parquet", "delta"])


@typed
def test_later_flush_widens_inferred_columns(tmp_path, kind):
    """databricks/iceberg-kafka-connect#141 and #162, delta-io/delta#1551."""
    lake = Lake(tmp_path, kind)
    rows = [
        {"id": 0, "price": 10, "items": [{"price": 1}], "a": [], "b": [], "c": [None], "n": 1},
        {
            "id": 1,
            "price": 10.5,
            "items": [{"price": 0.5}],
            "a": [1],
            "b": [{"x": 1}],
            "c": ["x"],
            "n": 2**64,
        },
    ]
    lake.write(rows[0], partition=1)
    lake.write(rows[1])
    with pytest.raises(InvalidRecordError) as caught:
        lake.write({"c": [1]}, {"c": ["y"]}, {"a": "x"}, {"n": "1"})
    assert [offset for *_, offset in caught.value.records] == [1, 3, 4]
    assert lake.rows() == rows
    assert len(lake.sink().positions([WHERE, WHERE._replace(partition=1)])) == 2
    for options in ("", ", union_by_name=true") if kind == "parquet" else ():
        with duckdb.connect() as database:
            found = database.sql(f"from read_parquet('{lake.root}/t/*'{options}) order by id")
            assert found.fetchall() == [tuple(each.values()) for each in rows]


@typed
def test_declared_column_never_widens(tmp_path, kind):
    Lake(tmp_path, kind).write({"id": 0})
    with pytest.raises(InvalidRecordError):
        Lake(tmp_path, kind, columns={"id": "long"}).write({"id": 0.5})


@typed
def test_stray_fraction_does_not_make_large_integers_invalid(tmp_path, kind):
    lake, rows = Lake(tmp_path, kind), [{"id": 1}, {"id": 2**53 + 1}, {"id": 2**64 - 1}]
    lake.write(rows[0])
    lake.write(rows[1])
    with pytest.raises(InvalidRecordError) as caught:
        lake.write({"id": 0.5}, rows[2])
    assert list(caught.value.records) == [("t", 0, 2)]
    lake.write(rows[2])
    assert lake.rows() == rows


@pytest.mark.parametrize(("stored", "append_only"), [(2**53 + 1, "false"), (1, "true")])
def test_impossible_rewrite_leaves_no_files(tmp_path, stored, append_only):
    lake = Lake(tmp_path, "delta")
    schema = pa.schema([marked("a", pa.list_(pa.int64()), Mark.INFERRED)])  # as 0.8.0 wrote it
    write_deltalake(lake.root / "t", pa.table([[[stored]]], schema=schema))
    DeltaTable(lake.root / "t").alter.set_table_properties({"delta.appendOnly": append_only})
    files = lake.files()
    with pytest.raises(InvalidRecordError, match="must widen"):
        lake.write({"a": [0.5]})
    assert lake.files() == files


def test_avro_doubles_need_not_be_finite(pipeline, tmp_path):
    lake, values = Lake(tmp_path, "parquet"), [1.5, inf, -inf, nan]
    schema = {"type": "record", "name": "R", "fields": [{"name": "a", "type": "double"}]}
    pipeline.admin.create_topic("t")
    for each in values:
        pipeline.producer.send(Topic("t", value=Avro(schema=schema)), {"a": each}, partition=0)
    pipeline.start(lake.file).wait_for_records(4)
    assert repr([row["a"] for row in lake.rows()]) == repr(values)


def test_rewrite_keeps_the_definition_of_a_users_table(tmp_path):
    """delta-io/delta-rs#4352 and #4527."""
    lake = Lake(tmp_path, "delta", mode="cdc", key=["id"])
    key = pa.field("id", pa.int64(), nullable=False)
    schema = pa.schema([key, ("p", pa.string()), ("d", pa.decimal128(5, 2))])
    table = DeltaTable.create(lake.root / "t", schema, partition_by="p", name="n", description="d")
    table.alter.add_constraint({"c": "id < 9"})
    rows = [{"id": at, "p": "a b", "d": Decimal(1), "N.n": n} for at, n in enumerate([1, 1.5])]
    for row in rows * 2:
        lake.write({"op": "u", "after": row | {"d": 1}})
    with pytest.raises(InvalidRecordError):
        lake.write({"op": "u", "after": {"id": 0.5}})
    after = DeltaTable(lake.root / "t")
    assert lake.rows() == rows
    assert repr(after.metadata()) == repr(table.metadata())
    assert after.schema().fields[:3] == table.schema().fields


@pytest.mark.parametrize(("paused_id", "rival_id"), [(1.5, 2), (2, 1.5)])
def test_rewrite_and_a_write_to_another_partition_conflict(tmp_path, paused_id, rival_id):
    lake = Lake(tmp_path, "delta")
    lake.write({"id": 0})
    paused = Table(Folder(lake.root / "t"), "out")
    paused.refresh()
    lake.write({"id": rival_id}, partition=1)
    schema = pa.schema([marked("id", pa.scalar(paused_id).type, Mark.INFERRED)])
    with pytest.raises(CommitFailedError):
        paused.write(pa.table([[paused_id]], schema=schema), [], {WHERE: Position(2)})
    assert lake.rows() == [{"id": 0}, {"id": rival_id}]


def test_every_postgres_type_arrives_without_declared_columns(pipeline, database, tmp_path):
    pairs = [  # the type, two inputs, and their values in the final table
        ("float8", "1", "1e-300", 1, 1e-300),
        ("float8", "1e15", "Infinity", 1e15, inf),
        ("float8", "-Infinity", "5e-324", -inf, 5e-324),
        ("real", "1", "3.4028235e38", 1, 3.4028235e38),
        ("text", "NaN", "x", "NaN", "x"),
        ("jsonb", "1", "[{}]", "1", "[{}]"),
        ("int[]", "{}", "{1}", [], [1]),
        ("int[]", "{}", "{{1}}", [], [[1]]),
        ("float8[]", "{Infinity}", "{1}", [inf], [1]),
        ("float8[]", "{NaN,1.5}", "{{2.5}}", '["NaN",1.5]', "[[2.5]]"),
        ("int[]", "{1}", "[0:0]={1}", "[1]", json.dumps("[0:0]={1}")),
    ]
    for kind, text, *encoded in samples.COMMON + samples.OTHER:
        value = encoded[0] if encoded else text
        if kind == "point":
            value = {name: each for name, each in value.items() if each is not None}
        pairs.append((kind, text, text, value, value))
    lake, topic = Lake(tmp_path, "delta", mode="cdc", topics=["in.*"]), "in.public.t"
    database.execute(samples.create(pairs))
    database.execute(samples.insert(pairs))
    pipeline.start(pipeline.source(type="postgres", url=database.url, tables=["public.t"]))
    pipeline.records(topic, 1)
    running = pipeline.start(lake.file)
    running.wait_for_records(1)
    database.execute(samples.insert([each[::2] for each in pairs]))
    running.wait_for_records(2)
    _, *columns = zip(*(each.values() for each in lake.rows(topic)), strict=True)
    assert columns == [each[3:] for each in pairs]
