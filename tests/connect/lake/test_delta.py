import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from random import Random

import polars as pl
import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake
from deltalake.exceptions import CommitFailedError

from streambus_connect import Position
from streambus_connect._delta.table import Table
from streambus_connect._lake.store import Folder
from streambus_connect._rows.changes import Effect
from streambus_connect.errors import ConfigError, FatalError, InvalidRecordError
from tests.connect.commands import connect
from tests.connect.lake.lakes import WHERE, Lake, batch, encode, ids

TOAST = "__debezium_unavailable_value"


def envelope(op, row):
    return {"op": op, "before" if op == "d" else "after": row}


def apply(lake, *changes, key="id", **options):
    keys = [key and {key: row[key]} for _, row in changes]
    lake.write(*(envelope(*each) for each in changes), keys=keys, **options)


@pytest.fixture
def lake(tmp_path):
    return Lake(tmp_path, "delta", mode="cdc")


def test_two_tasks_with_random_changes_give_the_source_table(lake):
    def run(partition):
        random, model = Random(partition), {}
        for _ in range(5):
            changes = []
            for _ in range(12):
                key = random.randrange(8) * 2 + partition
                row = {"id": key, "n": random.choice([None, 1, 2]), "big": str(random.random())}
                op = random.choice(["d", "u", "toast"]) if key in model else "c"
                old = model.pop(key, None)
                if op != "d":
                    model[key] = row | {"big": old["big"]} if op == "toast" else row
                changes.append(("u", row | {"big": TOAST}) if op == "toast" else (op, row))
            apply(lake, *changes, partition=partition)
        return model

    with ThreadPoolExecutor(2) as pool:
        even, odd = pool.map(run, [0, 1])
    expected = [row for _, row in sorted((even | odd).items())]
    assert lake.rows() == pl.read_delta(str(lake.root / "t")).sort("id").to_dicts() == expected


def test_toast_placeholders_keep_values_and_never_insert(lake):
    """bruin-data/ingestr#805."""
    apply(lake, ("c", {"id": 1, "big": "x"}), ("u", {"id": 1, "big": TOAST}))
    apply(lake, ("u", {"id": 1, "big": TOAST, "n": 2}), ("u", {"id": 2, "big": TOAST}))
    with pytest.raises(InvalidRecordError, match="REPLICA IDENTITY FULL"):
        apply(lake, ("c", {"id": 3, "big": TOAST}))
    assert lake.rows() == [{"id": 1, "big": "x", "n": 2}]


@pytest.mark.parametrize("partition_by", [[], ["id"]])
def test_deleted_and_copied_key_leaves_one_of_its_duplicates(lake, partition_by):
    rows = pa.table({"id": [1, 1, 2], "n": [0, 0, 0]})
    write_deltalake(lake.root / "t", rows, partition_by=partition_by or None)
    apply(lake, ("d", {"id": 1}), ("r", {"id": 1, "n": 1}), ("r", {"id": 2, "n": 1}))
    assert lake.rows() == [{"id": 1, "n": 1}, {"id": 2, "n": 1}]


def test_merge_that_changes_no_row_stores_its_position(lake):
    for offset in (1, 2):
        apply(lake, ("d", {"id": 1}))
        assert lake.sink().positions([WHERE])[WHERE].offset == offset
    assert lake.rows() == []


@pytest.mark.parametrize("name", ["A b", "a.b", 'a"b', "a`b", "1'; --", "é\\", "deletes", "s.c0"])
def test_names_and_keys_never_become_sql(lake, name):
    """delta-io/delta-rs#2167, delta-io/delta#208."""
    other = f"{name}2"
    apply(lake, ("c", {name: name, other: "x"}), ("c", {name: "gone"}), key=name)
    apply(lake, ("u", {name: name, other: TOAST, "n": 1}), ("d", {name: "gone"}), key=name)
    assert lake.rows() == [{name: name, other: "x", "n": 1}]


def test_keyless_table_takes_inserts_and_needs_a_key_for_more(lake, tmp_path):
    apply(lake, ("r", {"id": 0}), ("c", {"id": 0}), ("c", {"id": 1}), key=None)
    with pytest.raises(InvalidRecordError, match=r'key = \["id"\]'):
        apply(lake, ("d", {"id": 1}), key=None)
    apply(Lake(tmp_path, "delta", mode="cdc", key=["id"]), ("d", {"id": 1}), key=None)
    assert lake.rows() == ids(1) * 2


def test_primary_key_may_appear_within_a_flush(pipeline, lake):
    values = [envelope("c", {"id": 0}), envelope("u", {"id": 0, "n": 1})]
    pipeline.produce("t", encode(values), encode([None, {"id": 0}]), partition=0)
    pipeline.start(lake.file).wait_for_records(2)
    assert lake.rows() == [{"id": 0, "n": 1}]


def test_bad_value_is_blamed_on_its_own_record(lake):
    apply(lake, ("c", {"id": 0, "big": "x"}))
    with pytest.raises(InvalidRecordError) as caught:
        apply(lake, ("u", {"id": 0, "big": 1}), ("u", {"id": 0, "big": TOAST}))
    assert list(caught.value.records) == [("t", 0, 1)]


@pytest.mark.parametrize("settings", [{"unwrap": True}, {"mode": "cdc", "key": ["id"]}])
def test_constraints_of_a_partitioned_table_make_dead_letters(pipeline, tmp_path, settings):
    lake = Lake(tmp_path, "delta", dead_letters="dead", **settings)
    schema = pa.schema([("id", pa.int32()), pa.field("p", pa.string(), nullable=False)])
    DeltaTable.create(lake.root / "t", schema, partition_by="p").alter.add_constraint({"c": "id<9"})
    rows = [{"id": 0, "p": "/../../a b%"}, {"id": 9, "p": "x"}, {"id": 1}, {"id": 2, "p": ""}]
    rows.append({"id": 3, "p": "é" * 43})
    values = encode([*(envelope("c", each) for each in rows), envelope("d", {"id": 5})])
    pipeline.produce("t", values, partition=0)
    pipeline.start(lake.file).wait_for_records(2)
    assert (lake.rows(), os.listdir(lake.root)) == (rows[:1], ["t"])
    assert sorted(pipeline.values("dead", 4)) == sorted(values[1:5])


@pytest.mark.parametrize("value", [1e300, 1e-300])
def test_a_float_too_long_for_a_partition_folder_is_invalid(lake, value):
    schema = pa.schema({"id": pa.int64(), "p": pa.float64()})
    DeltaTable.create(lake.root / "t", schema, partition_by="p")
    with pytest.raises(InvalidRecordError, match="too long"):
        apply(lake, ("c", {"id": 0, "p": value}))
    apply(lake, ("c", {"id": 0, "p": 1e100}))
    assert lake.rows() == [{"id": 0, "p": 1e100}]


def test_bytes_in_a_partition_column_are_refused(lake):
    schema = pa.schema({"id": pa.int64(), "p": pa.binary()})
    DeltaTable.create(lake.root / "t", schema, partition_by="p")
    with pytest.raises(FatalError, match="partition column p"):
        apply(lake, ("c", {"id": 0, "p": "YWI="}))
    DeltaTable.create(lake.root / "t", schema, partition_by="id", mode="overwrite")
    apply(lake, ("c", {"id": 0, "p": "YWI="}))
    assert lake.rows() == [{"id": 0, "p": b"ab"}]


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("merges", [False, True])
@pytest.mark.parametrize("row", [{"id": 7}, {"id": 7, "new": 1}])
def test_writer_paused_after_its_comparison_is_refused(tmp_path, exists, merges, row):
    lake = Lake(tmp_path, "delta")
    if exists:
        lake.write({"id": 0})
    paused = Table(Folder(lake.root / "t"), "out")
    paused.refresh()
    lake.write({"id": 1})
    effects = [Effect(("t", 0, 0), {"id": 7}, False, row)] * merges
    with pytest.raises(CommitFailedError):
        paused.write(pa.Table.from_pylist([row]), effects, {WHERE: Position(1)})
    assert lake.rows() == ids(not exists, 2)


def test_positions_survive_compaction_and_log_cleanup(tmp_path):
    lake = Lake(tmp_path, "delta", compact_ms=1)
    sink, old = lake.sink(), {}
    for offset, row in zip((9, 8, 7), ids(3), strict=True):
        sink.write([batch([row])], old, old := {WHERE: Position(offset, offset)})
    table = DeltaTable(lake.root / "t")
    assert len(table.file_uris()) == 1
    table.alter.set_table_properties({"delta.logRetentionDuration": "interval 0 seconds"})
    table.create_checkpoint()
    table.cleanup_metadata()
    assert lake.sink().positions([WHERE]) == old
    lake.write({"id": 3})
    assert lake.rows() == ids(4)


def test_rewritten_table_changes_a_type_and_keeps_its_positions(tmp_path):
    Lake(tmp_path, "delta").write({"id": 1})
    lake = Lake(tmp_path, "delta", columns={"id": "double"})
    with pytest.raises(ConfigError, match="rewrite the table"):
        lake.write({"id": 1.5})
    rows = pa.table({"id": [1.0]})
    write_deltalake(lake.root / "t", rows, mode="overwrite", schema_mode="overwrite")
    lake.write({"id": 1.5})
    assert lake.sink().positions([WHERE])[WHERE].offset == 2


def test_file_truncated_by_a_power_loss_names_the_remedy(tmp_path):
    """ClickHouse/ClickHouse#111738."""
    lake = Lake(tmp_path, "delta")
    lake.write({"id": 0})
    os.truncate(*lake.root.glob("t/*.parquet"), 0)
    with pytest.raises(FatalError, match="remove version 1 and later"):
        lake.write({"id": 1})
    (lake.root / f"t/_delta_log/{1:020}.json").unlink()
    assert not lake.sink().positions([WHERE])
    lake.write({"id": 0})
    assert lake.rows() == ids(1)


def test_postgres_feeds_a_table_with_real_types(pipeline, database, tmp_path):
    columns = [
        ("id", "int primary key", pa.int32(), "%d"),
        ("price", "numeric(30,4)", pa.decimal128(30, 4), "12345678901234567890123456.7891"),
        ("at", "timestamptz", pa.timestamp("us", "UTC"), "'2026-01-02 03:04:05.678901+02'"),
        ("naive", "timestamp", pa.timestamp("us"), "'1900-01-02 03:04:05.6'"),
        ("day", "date", pa.date32(), "'0001-01-01'"),
        ("data", "bytea", pa.binary(), "decode(repeat('00ff', 5000), 'hex')"),
        ("ratio", "float8", pa.float64(), "'-Infinity'"),
        ("list", "numeric[]", pa.list_(pa.decimal128(5, 2)), "'{1.5,null}'"),
    ]
    lake, topic = Lake(tmp_path, "delta", mode="cdc", topics=["in.*"]), "in.public.t"
    DeltaTable.create(lake.root / topic, pa.schema([each[::2] for each in columns]))
    insert = f"insert into t values ({','.join(each[3] for each in columns)})"
    database.execute(f"create table t ({','.join(' '.join(each[:2]) for each in columns)})")
    database.execute("alter table t alter data set storage external")
    database.execute(insert % 1)
    pipeline.start(pipeline.source(type="postgres", url=database.url, tables=["public.t"]))
    pipeline.records(topic, 1)
    running = pipeline.start(lake.file)

    def is_equal():
        rows = [tuple(each.values()) for each in lake.rows(topic)]
        return rows == database.execute("select * from t order by id")

    for statement in (
        insert % 2,
        "alter table t add score float8; update t set score = 1",
        "update t set score = 1.5, price = null; delete from t where id = 1",
    ):
        database.execute(statement)
        running.wait(is_equal)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        ("long", 2**63 - 1),
        ("decimal(38,0)", 10**30 + 1),
        ("decimal(30,10)", "12345678901.0000000001"),
        ("timestamp", "2026-01-01T00:00:00.000999Z"),
        ("timestamp_ntz", "2026-01-01T00:00:00.000999Z"),
        ("date", "2026-01-01"),
        ("binary", "AP8="),
        ("double", "NaN"),
        ("string", "é" * 70),
    ],
)
def test_rounded_file_statistics_hide_no_key(tmp_path, kind, value):
    lake = Lake(tmp_path, "delta", mode="cdc", columns={"id": kind})
    for number in (1, 2):
        apply(lake, ("u", {"id": value, "n": number}))
    assert [each["n"] for each in lake.rows()] == [2]


def test_merge_extends_nested_columns(lake):
    apply(lake, *(("c", {"id": at, "s": {"a": 1}, "l": [{"a": 1}], "e": []}) for at in (0, 1)))
    apply(lake, ("u", {"id": 1, "s": {"b": 2}, "l": [{"b": 2}], "e": [1]}), ("u", {"id": 0}))
    old, new = {"a": 1, "b": None}, {"a": None, "b": 2}
    assert [list(each.values()) for each in lake.rows()] == [
        [0, old, [old], []],
        [1, new, [new], [1]],
    ]


def test_name_that_would_break_every_later_merge_is_invalid(lake):
    with pytest.raises(InvalidRecordError, match="reserves"):
        apply(lake, ("c", {"id": 0, "__delta_rs_source": 1}))


@pytest.mark.parametrize("is_nullable", [True, False])
def test_generated_partition_column_is_computed(lake, tmp_path, is_nullable):
    twice = pa.field("twice", pa.int64(), is_nullable, {"delta.generationExpression": "n * 2"})
    schema = pa.schema([("id", pa.int64()), ("n", pa.int64()), twice])
    DeltaTable.create(lake.root / "t", schema, partition_by="twice")
    Lake(tmp_path, "delta").write({"id": 1, "n": 1}, {"id": 2, "n": 2}, {"id": 3, "n": 3})
    apply(lake, ("u", {"id": 1, "n": 5}), ("u", {"id": 2, "n": TOAST}), ("c", {"id": 4, "n": 4}))
    apply(lake, ("d", {"id": 9}))
    assert [each["twice"] for each in lake.rows()] == [10, 4, 6, 8]


def test_one_merge_computes_absent_generated_columns_and_checks_the_others(lake):
    generated = [
        pa.field(name, pa.int64(), metadata={"delta.generationExpression": expression})
        for name, expression in {"twice": "n * 2", "next": "n + 1"}.items()
    ]
    schema = pa.schema([("id", pa.int64()), ("n", pa.int64()), *generated])
    DeltaTable.create(lake.root / "t", schema)
    for op, n in ("c", 3), ("u", 5):
        both = {"twice": n * 2, "next": n + 1}
        given = [{}, {"twice": n * 2}, {"next": n + 1}, both]
        apply(lake, *((op, {"id": key, "n": n, **each}) for key, each in enumerate(given)))
        assert lake.rows() == [{"id": key, "n": n, **both} for key in range(4)]
    with pytest.raises(InvalidRecordError, match="constraint"):
        apply(lake, ("u", {"id": 0, "n": 1}), ("u", {"id": 1, "n": 1, "twice": 7}))


def test_new_table_is_partitioned_by_the_records_date(tmp_path):
    with pytest.raises(ConfigError, match="'day', which is absent"):
        Lake(tmp_path, "delta", partition_by=["day"]).write({"id": 0})
    lake = Lake(tmp_path, "delta", metadata=["date"], partition_by=["_date"])
    lake.write(None)
    lake.write(*ids(2), times_ms=[0, 86_400_000])
    assert [str(each["_date"]) for each in lake.rows()] == ["1970-01-01", "1970-01-02"]
    assert (lake.root / "t/_date=1970-01-02").is_dir()
    with pytest.raises(ConfigError, match="differs from the table"):
        Lake(tmp_path, "delta", partition_by=["id"]).write({"id": 2})
    rows, old = pa.Table.from_pylist(lake.rows()), lake.sink().positions([WHERE])
    write_deltalake(
        lake.root / "t", rows, mode="overwrite", schema_mode="overwrite", partition_by=["id"]
    )
    Lake(tmp_path, "delta", partition_by=["id"]).write({"id": 2})
    assert [each["id"] for each in lake.rows()] == [0, 1, 2]
    assert lake.sink().positions([WHERE])[WHERE].offset == old[WHERE].offset + 1


def test_cached_positions_follow_other_writers_and_a_restore(tmp_path):
    lake, other = Lake(tmp_path, "delta"), WHERE._replace(partition=1)
    sink = lake.sink()
    for offset in (1, 2):
        lake.write({"id": 0})
        assert sink.positions([WHERE, other])[WHERE].offset == offset
    (lake.root / f"t/_delta_log/{2:020}.json").unlink()
    lake.write({"id": 0}, partition=1)
    assert [each.offset for each in sink.positions([WHERE, other]).values()] == [1, 1]


def test_renamed_sink_stops_before_it_repeats_rows(pipeline, tmp_path):
    lake = Lake(tmp_path, "delta")
    pipeline.produce("t", encode(ids(3)))
    (first := pipeline.start(lake.file)).wait_for_records(3)
    first.stop()
    pipeline.produce("t", encode(ids(3, 4)))
    lake.file.write_text(renamed := lake.file.read_text().replace("sinks.out", "sinks.new"))
    error = pipeline.start(lake.file).wait_for("failed").error
    assert "the sink out has already written" in connect(pipeline, "check", lake.file, code=8)
    lake.file.write_text(renamed + error.split("`")[1])
    pipeline.start(lake.file).wait_for_records(1)
    assert lake.rows() == ids(4)


def test_sinks_of_two_clusters_append_to_one_table(pipeline, tmp_path):
    (lake := Lake(tmp_path, "delta")).write(*ids(2))
    pipeline.admin.create_topic("t", partitions=1)
    pipeline.produce("t", encode(ids(2, 5)))
    lake.file.write_text(lake.file.read_text().replace("sinks.out", "sinks.west"))
    pipeline.start(lake.file).wait_for_records(3)
    assert lake.rows() == ids(5)


def test_vacuumed_files_are_no_power_loss(tmp_path):
    lake = Lake(tmp_path, "delta")
    for each in ids(2):
        lake.write(each)
    (table := DeltaTable(lake.root / "t")).optimize.compact()
    assert table.vacuum(0, dry_run=False, enforce_retention_duration=False)
    lake.write({"id": 2})
    assert lake.rows() == ids(3)


def test_deleted_table_makes_an_appending_sink_unhealthy(pipeline, tmp_path):
    lake = Lake(tmp_path, "delta")
    for number in range(2):
        shutil.rmtree(lake.root, ignore_errors=True)
        pipeline.produce("t", encode([{"id": number}]))
        (running := pipeline.start(lake.file)).wait_for_records(1)
        assert running.wait_for("running").is_healthy == (number == 0)
        running.stop()


def test_last_change_wins_across_partitions(pipeline, lake):
    pipeline.admin.create_topic("t", partitions=2)
    for partition, changes in enumerate([{1: ("c", 0), 4: ("d", 1)}, {2: ("c", 1), 3: ("u", 0)}]):
        for lsn, (op, key) in changes.items():
            value = envelope(op, {"id": key, "n": lsn}) | {"source": {"lsn": lsn}}
            pipeline.produce("t", encode([value]), encode([{"id": key}]), partition=partition)
    pipeline.start(lake.file).wait_for_records(4)
    assert lake.rows() == [{"id": 0, "n": 3}]
