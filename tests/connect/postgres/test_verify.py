"""``streambus connect verify`` beside a running source, `sql` sink and `delta` sink."""

import json
import resource
import threading
from functools import partial

import psycopg
import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake
from psycopg.sql import quote

from streambus_connect._commands import verification
from streambus_connect._failure_points import intercepted
from streambus_connect._rows import comparison
from streambus_connect._runtime import source
from streambus_connect._runtime.markers import MARKER_TOPIC
from streambus_connect._verify import passes
from tests.connect.commands import connect, paste, rows
from tests.connect.pipeline import take_offline
from tests.connect.postgres import samples
from tests.connect.postgres.driver import LARGE, TABLE
from tests.support import command_line
from tests.support.slices import full_only
from tests.support.waiting import wait_until

FILL = "insert into t select n, 'v' || n from generate_series(1, 20) n"


@pytest.fixture(autouse=True)
def _small_chunks(monkeypatch):
    monkeypatch.setattr(comparison, "CHUNK_ROWS_MAX", 7)
    monkeypatch.setattr(comparison, "CHUNK_PAGES", 1)
    monkeypatch.setattr(source, "_MOVED_INTERVAL_S", 0.1)
    monkeypatch.setattr(passes, "GRACE_S", 120)


def file(copies):
    sinks = dict(copies.settings)
    return copies.pipeline.file("all", sources={"shop": sinks.pop("shop")}, sinks=sinks)


def verify(copies, *words, code=0):
    found = rows(copies.pipeline, "verify", file(copies), *words, code=code)
    return {(each["sink"], each["table"].partition(".")[2]): each for each in found}


def named(result):
    return sorted((x["kind"], *x["key"].values(), *x["columns"]) for x in result["differences"])


def lake(copies, table="t"):
    return DeltaTable(copies.pipeline.folder / "lake" / f"shop.public.{table}")


def plant(copies, table, **row):
    """Insert a row into both copies."""
    copies.sql(f"insert into copy.{table} values ({', '.join(map(quote, row.values()))})")
    delta = lake(copies, table)
    write_deltalake(
        delta, pa.Table.from_pylist([row], pa.schema(delta.schema().to_arrow())), mode="append"
    )


def once(point, action):
    pending = [action]
    return intercepted(lambda name: name == point and pending and pending.pop()())


def test_verify_names_differences_and_repairs_only_its_own_rows(copies):
    copies.both(f"{TABLE}; create table log (n int, v text); alter table log replica identity full")
    copies.sql(f"{FILL}; insert into log values (1, 'a'), (1, 'a'), (2, null), (3, '')")
    copies.settle("t", "log")
    copies.sql("delete from t where id in (19, 20)")
    assert [each["rows"] for each in verify(copies).values()] == [4, 4, 18, 18]

    copies.sql("delete from copy.t where id = 8; update copy.t set v = 'V9' where id = 9")
    copies.sql("delete from copy.log where n = 1")
    lake(copies).delete("id = 8")
    lake(copies).update({"v": "'V9'"}, predicate="id = 9")
    lake(copies, "log").delete("n = 1")
    plant(copies, "t", id=19, v="another writer's")
    plant(copies, "t", id=20, v="v20")
    plant(copies, "log", n=2, v=None)
    found = verify(copies, code=8)
    for sink in ("copy", "lake"):
        assert named(found[sink, "t"]) == [
            ("changed", 9, "v"),
            ("extra", 19),
            ("extra", 20),
            ("missing", 8),
        ]
        assert named(found[sink, "log"]) == [("duplicate", 2, None), ("missing", 1, "a")]

    found = verify(copies, "--repair", code=8)
    for sink in ("copy", "lake"):
        assert (found[sink, "t"]["repaired"], found[sink, "t"]["reason"]) == (3, "others")
        assert sorted(each["id"] for each in copies.rows(sink, "t")) == list(range(1, 20))
        assert sorted(each["n"] for each in copies.rows(sink, "log")) == [1, 1, 2, 2, 3]
        copies.settings[sink]["exclusive"] = True
    assert verify(copies, "--table", "public.t", "--ignore-extra")["lake", "t"]["ignored_rows"] == 1
    for each in found.values():
        paste(each["remedy"])
    assert not list(copies.differences(["t", "log"]))


@pytest.mark.parametrize(
    "encodings",
    [
        pytest.param({}, marks=full_only),
        {"value_schemas": True, "decimals": "precise", "times": "adaptive"},
    ],
)
def test_verify_accepts_types_collations_and_transforms(copies, encodings, monkeypatch):
    values = [*samples.COMMON, *[("int4", "1")] * 60]
    columns = ", ".join(f"c{n} {each[0]}" for n, each in enumerate(values))
    copies.sql(f"""{samples.SETUP}; create extension citext;
        create table wide (id int primary key, {columns});
        create table copy.wide (like wide including all);
        insert into wide values (1, {", ".join(quote(each[1]) for each in values)});
        insert into wide values (2);
        create table t (a citext, card_id text, m mood, card text, note text, n numeric(5, 1),
            primary key (m, a, card_id));
        create table copy.t (n numeric(9, 3), a text collate "C", card_id text, m text, own int,
            primary key (a, m, card_id));
        insert into t select a, 'secret', m, 'secret', 'x', 1.5
            from unnest(enum_range(null::mood)) m,
            unnest(array['a', 'B', 'c', 'D', 'a-b', 'ab', 'é', '', 'it''s', '\\']) a""")
    copies.settings["shop"] |= encodings | {"exclude_columns": ["public.t.card*"], "partitions": 3}
    copies.settings["shop"]["rename"] = [["shop.public.(.*)", r"shop.renamed.\1"]]
    copies.settings["copy"]["exclude_fields"] = ["note"]
    copies.start()
    found = verify(copies)
    assert [each["rows"] for each in found.values()] == [20, 20, 2, 2]
    assert found["copy", "t"]["ignored_columns"] == ["note", "card"]

    copies.sql("update copy.t set n = 1.501 where (a, m) = ('B', 'ok')")
    copies.sql("delete from copy.wide where id = 2; update copy.wide set id = 2")
    monkeypatch.setattr(verification, "PROGRESS_S", 0)
    text = connect(copies.pipeline, "verify", file(copies), "copy", code=8)
    assert 'changed {"m": "ok", "a": "B", "card_id": "(excluded)"} n' in text
    assert 'changed {"id": 2} ' + ", ".join(f"c{n}" for n in range(len(values))) in text
    assert "read 20 rows of the source" in text
    assert "secret" not in text
    assert [each["repaired"] for each in verify(copies, "copy", "--repair").values()] == [1, 2]


def test_verify_judges_rows_that_never_stop_changing(copies):
    copies.both("create table t (id int primary key, n int, large text)")
    copies.both("create table log (n int); alter table log replica identity full")
    copies.sql(f"insert into t select n, 0, {LARGE} from generate_series(1, 9) n")
    copies.sql("insert into t values (100, 0, ''); insert into log values (0), (0)")
    copies.settings["lake"] |= {"topics": ["shop.public.t"], "flush_ms": 500}
    copies.settings["shop"]["partitions"] = 3
    copies.start()
    verify(copies)
    stopping = threading.Event()

    def write():
        with psycopg.connect(copies.settings["shop"]["url"], autocommit=True) as connection:
            while not stopping.wait(0.05):
                connection.execute(
                    "update t set n = n + 1; update t set id = id + 1 where id >= 100;"
                    " update log set n = n + 1"
                )

    (writer := threading.Thread(target=write)).start()
    try:
        copies.sql(
            "update copy.t set large = 'wrong' where id = 3; delete from copy.t where id = 4"
        )
        found = verify(copies, code=8)
        assert named(found.pop(("copy", "t"))) == [("changed", 3, "large"), ("missing", 4)]
        assert [each["result"] for each in found.values()] == ["equal", "equal"]
        assert verify(copies, "copy", "--repair")["copy", "t"]["repaired"] == 2
    finally:
        stopping.set()
        writer.join()
    wait_until(lambda: not list(copies.differences(["t"])), timeout_s=60)


@pytest.mark.parametrize("sink", ["copy", "lake"])
def test_repair_keeps_newer_changes(copies, sink):
    copies.settings[sink]["exclusive"] = True
    copies.settings = {name: copies.settings[name] for name in ("shop", sink)}
    copies.both(TABLE)
    copies.sql(FILL)
    copies.settle("t")
    if sink == "lake":
        lake(copies).update({"id": "id + 100"}, predicate="id <= 3")
    copies.sql("update copy.t set id = id + 100 where id <= 3")

    def change():
        copies.sql("update t set v = 'new' where id = 1; delete from t where id = 2")
        copies.sql("insert into t values (101, 'new')")
        wait_until(lambda: {"id": 101, "v": "new"} in copies.rows(sink, "t"), timeout_s=60)

    with once("before repair", change):
        verify(copies, "--repair")
    assert not list(copies.differences(["t"]))


def test_verify_never_calls_equal_what_it_has_not_compared(copies, monkeypatch):
    del copies.settings["lake"]
    copies.both(f"{TABLE}; create table empty (id int primary key)")
    copies.sql(FILL)
    copies.settle("t")
    with once("before catch up", lambda: copies.both("alter table t add w int default 5")):
        assert verify(copies)["copy", "t"]["ignored_columns"] == []

    copies.sql("drop table copy.empty; alter table copy.t drop v")
    found = verify(copies, code=8)
    assert [each["reason"] for each in found.values()] == ["table", "columns"]
    copies.sql("create table copy.empty (id int primary key); alter table copy.t add v varchar(2)")
    result = verify(copies, "--repair", "--keys", "1", code=8)["copy", "t"]
    assert (result["reason"], result["repaired"], result["changed"]) == ("refused", 9, 11)
    assert len(result["differences"]) == 1
    copies.sql("alter table copy.t alter v type text")
    paste(found["copy", "t"]["remedy"])
    assert not list(copies.differences(["t"]))

    monkeypatch.setattr(passes, "GRACE_S", 0)
    for name in ("copy", "shop"):
        copies.stop(name)
        copies.sql("delete from t where id = (select max(id) from t)")
        result = verify(copies, "--repair", code=7)["copy", "t"]
        assert (result["reason"], len(copies.rows("copy", "t"))) == ("stopped", 20)
        assert result["problem"].startswith(name)

    copies.settings["copy"]["url"] += "_missing"
    assert {each["reason"] for each in verify(copies, code=7).values()} == {"error"}
    copies.settings["copy"]["mode"] = "insert"
    assert {each["result"] for each in verify(copies, code=7).values()} == {"skipped"}
    connect(copies.pipeline, "verify", file(copies), "--table", "t", code=2)
    connect(copies.pipeline, "verify", file(copies), "other", code=2)
    connect(copies.pipeline, "verify", copies.file("shop"), code=2)

    monkeypatch.setattr(passes, "GRACE_S", 120)
    copies.settings["copy"] |= {"url": copies.settings["shop"]["url"], "mode": "cdc"}
    copies.start()
    assert verify(copies)["copy", "t"]["rows"] == len(copies.rows("copy", "t")) == 18


def test_repair_keeps_the_rows_of_tables_that_share_a_copy(copies):
    del copies.settings["lake"]
    copies.both(TABLE)
    copies.sql(f"{FILL}; create table u (like t including all); insert into u values (50, 'u')")
    copies.settings["copy"] |= {"table": "copy.t", "exclusive": True}
    copies.start()
    verify(copies)
    copies.sql("delete from copy.t where id = 1")
    assert (
        verify(copies, "--table", "public.t", "--repair", code=7)["copy", "t"]["reason"] == "shared"
    )
    assert verify(copies, "--table", "public.t", "--ignore-extra")["copy", "t"]["rows"] == 20
    assert len(copies.rows("copy", "t")) == 21


def test_repair_removes_no_row_while_a_marker_topic_is_offline(copies, streambus_broker, tmp_path):
    del copies.settings["lake"]
    copies.settings["copy"]["exclusive"] = True
    copies.both(TABLE)
    copies.sql(FILL)
    copies.settle("t")
    verify(copies)  # the snapshot has ended, so the source writes no further marker
    copies.sql("insert into copy.t values (99)")
    take_offline(streambus_broker, copies.pipeline.admin, MARKER_TOPIC, tmp_path / "second")
    result = verify(copies, "--repair", code=8)["copy", "t"]
    assert f"{MARKER_TOPIC} is unavailable" in result["problem"]
    assert len(copies.rows("copy", "t")) == 21


def test_verify_waits_for_migrations_and_holds_nothing_in_the_source(copies):
    del copies.settings["lake"]
    copies.settings["copy"]["follow_migrations"] = True
    copies.sql(f"{TABLE}; {FILL}; create table u (id int primary key); insert into u values (1)")
    copies.start()
    verify(copies)
    copies.sql("truncate u; alter table t add w int; create table empty (id int primary key)")
    assert [each["rows"] for each in verify(copies).values()] == [0, 20, 0]
    with once("before catch up", lambda: copies.sql("set local lock_timeout = '60s'; lock t")):
        copies.sql("update copy.t set id = 99 where id = 1")  # the number of rows stays
        assert named(verify(copies, "--repair", code=8)["copy", "t"]) == [("extra", 99)]

    copies.sql("delete from copy.t where id in (2, 99)")
    verify(copies, "--repair")
    copies.sql("drop table t")  # after the repair, all rows are the sink's again
    copies.running["copy"].wait(lambda: copies.sql("select to_regclass('copy.t')") == [(None,)])


def test_verify_repairs_unwrapped_rows_and_accepts_ignored_deletes(copies):
    del copies.settings["lake"]
    copies.settings["shop"]["unwrap"] = True
    copies.settings["copy"] |= {"mode": "upsert", "deletes": False}
    copies.both(TABLE)
    copies.sql(FILL)
    copies.settle("t")
    copies.sql("delete from t where id = 1; delete from copy.t where id = 2")
    result = verify(copies, "--repair")["copy", "t"]
    assert (result["repaired"], result["ignored_rows"], len(copies.rows("copy", "t"))) == (1, 1, 20)


def test_repair_keeps_the_rows_of_a_source_that_is_not_compared(copies):
    del copies.settings["lake"]
    copies.both(TABLE)
    copies.sql(f"{FILL}; create table u (like t including all)")
    copies.settings["copy"]["table"] = "copy.t"
    copies.settle("t")
    copies.sql("delete from t where id = 1")
    copies.settle("t")
    copies.sql("insert into u values (1, 'v1')")  # the row has moved to another shard
    copies.running["copy"].wait(lambda: len(copies.rows("copy", "t")) == 20)
    copies.settings["shop"]["tables"] = ["public.t"]  # only in the file that is verified
    assert verify(copies, "--repair", code=7)["copy", "t"]["reason"] == "shared"
    assert len(copies.rows("copy", "t")) == 20


def test_verify_shows_no_key_that_the_source_has_not_examined(copies):
    del copies.settings["lake"]
    copies.settings["shop"]["exclude_columns"] = ["public.t.card"]
    copies.both("create table t (id int primary key, card text)")
    copies.sql("insert into t values (1, '4111-1111-1111')")
    copies.settle("t")
    copies.stop()
    copies.both("create table seen (number text primary key)")
    copies.sql("insert into seen select card from t")
    result = verify(copies, "--wait", "1", code=7)["copy", "seen"]
    assert (result["missing"], result["differences"]) == (1, [])


def test_concurrent_inserts_of_equal_rows_hide_no_missing_row(copies):
    del copies.settings["lake"]
    copies.both("create table log (n int); alter table log replica identity full")
    copies.sql("insert into log values (1)")
    copies.settle("log")
    copies.sql("delete from copy.log")
    insert = partial(copies.sql, "insert into log values (1)")
    with intercepted(lambda name: name == "before catch up" and insert()):
        assert verify(copies, code=7)["copy", "log"]["reason"] == "changes"
    with once("before catch up", insert):
        assert named(verify(copies, code=8)["copy", "log"]) == [("missing", 1)]


def test_printed_repair_keeps_truncated_rows(copies):
    del copies.settings["lake"]
    copies.both(TABLE)
    copies.sql(FILL)
    copies.settle("t")
    copies.sql("truncate t; insert into t values (21, 'new')")
    sink = copies.running["copy"]
    sink.wait(lambda: sink.status.tables and len(copies.rows("copy", "t")) == 21)
    remedy = verify(copies, code=8)["copy", "t"]["remedy"]
    copies.sql("delete from copy.t where id = 21")
    assert "--ignore-extra`" in verify(copies, "--ignore-extra", code=8)["copy", "t"]["remedy"]
    paste(remedy)
    assert len(copies.rows("copy", "t")) == 21


def test_printed_repair_keeps_detached_rows(copies):
    del copies.settings["lake"]
    copies.settings["copy"]["follow_migrations"] = True
    copies.settings["shop"]["tables"] = ["public.t"]
    copies.sql(f"{TABLE} partition by range (id); create table old partition of t default; {FILL}")
    copies.start()
    verify(copies)
    copies.sql("alter table t detach partition old")
    shop = copies.running["shop"]
    shop.wait(lambda: [each for each in shop.status.tables if each.reason == "detach"])
    assert "omit --ignore-extra" in verify(copies, code=8)["copy", "t"]["remedy"]


def test_verify_has_a_result_once_a_lag_or_a_migration_has_ended(copies):
    del copies.settings["lake"]
    copies.both(f"{TABLE}; create table u (like t including all)")
    copies.sql(FILL)
    copies.settle("t")
    for name, kind in (("shop", "source"), ("copy", "sink")):  # tasks in threads do not report
        report = {"name": name, "kind": kind, "state": "retrying", "time_ms": 2**42}
        copies.pipeline.produce("_connect.status", [json.dumps(report).encode()], [name.encode()])
    released = threading.Event()
    with intercepted(lambda name: name == "before write" and released.wait(90)):
        copies.sql("delete from t where id = 1")
        assert "longer --wait" in verify(copies, "--wait", "1", code=7)["copy", "t"]["remedy"]
        released.set()
    migrations = (
        f"drop table if exists u; alter table copy.t alter v type varchar({n})"
        for n in range(9, 99)
    )
    with intercepted(lambda name: name == "before catch up" and copies.sql(next(migrations))):
        assert [each["reason"] for each in verify(copies, code=7).values()] == ["altered"] * 2
    assert [each["rows"] for each in verify(copies).values()] == [19]
    assert not list(copies.differences(["t"]))


def test_verify_has_a_result_once_the_source_is_readable_and_idle(copies):
    del copies.settings["lake"]
    copies.both("create table t (id int primary key, n int, large text)")
    copies.sql(f"insert into t select 1, 0, {LARGE}; create role auditor login")
    copies.settle("t")
    copies.sql("update copy.t set large = 'wrong'")
    shop = copies.settings["shop"]
    shop["url"] = shop["url"].replace("postgres@", "auditor@")  # only in the file that is verified
    result = verify(copies, code=7)["copy", "t"]
    assert "permission denied for table t" in result["problem"]
    assert result["remedy"] == "fix that, and run the command again"
    copies.sql("grant select on t to auditor")

    copies.pipeline.admin.alter_topic("shop.public.t", config={"cleanup_policy": "compact"})
    update = partial(copies.sql, "update t set n = n + 1")
    with intercepted(lambda name: name == "before catch up" and update()):
        result = verify(copies, code=7)["copy", "t"]
    assert "may have been compacted" in result["problem"]
    assert result["remedy"] == "run the command again while the table is idle"
    assert verify(copies, "--repair")["copy", "t"]["repaired"] == 1
    assert not list(copies.differences(["t"]))


@pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="needs Linux")
def test_verify_has_a_result_once_tmpdir_is_usable(copies):
    """The keys exceed SQLite's cache, and a limit on the size of files acts as a full disk."""
    del copies.settings["lake"]
    copies.both("""create table t (id text primary key);
        insert into t select repeat('k', 100000) || n from generate_series(1, 100) n""")

    def run(free_bytes):
        words = "connect", "verify", file(copies), "--wait", "0", "-o", "json"
        process = command_line.start(*words, address=copies.pipeline.address)
        resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (free_bytes, free_bytes))
        return command_line.end(process)

    refused = run(2**20)
    assert (refused.returncode, refused.stdout) == (1, b"")
    assert b"set TMPDIR" in refused.stderr
    [result] = json.loads(run(2**30).stdout)
    assert (result["result"], result["rows"]) == ("equal", 100)


def test_verify_follows_a_change_of_times_only_once_the_source_has(copies):
    copies.sql(
        "create table days (day date primary key, at timestamp[], clock time);"
        "insert into days values ('2026-03-04', '{2026-03-04 12:30}', '12:30'),"
        f" ('infinity', '{{-infinity}}', '24:00'); {TABLE}; {FILL}"
    )
    copies.settings["copy"]["follow_migrations"] = True
    copies.start()
    wait_until(lambda: all(len(copies.rows(x, "days")) == 2 for x in ("copy", "lake")), pause_s=0.2)
    verify(copies)
    stored = copies.rows("lake", "days")

    copies.settings["shop"]["times"] = "iso"  # the running source still writes the Z
    found = verify(copies, "--repair", "--wait", "1s", "--table", "public.days", code=7)
    assert (found["lake", "days"]["reason"], found["lake", "days"]["repaired"]) == ("lag", 0)
    assert copies.rows("lake", "days") == stored
    verify(copies, "--table", "public.t")

    copies.stop("shop")
    copies.start()
    verify(copies)
    assert sorted(each["day"] for each in copies.rows("lake", "days")) == ["2026-03-04", "infinity"]
