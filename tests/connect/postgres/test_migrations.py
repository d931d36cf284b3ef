"""With follow_migrations, the SQL copy gets its tables and their changes from the source."""

from contextlib import suppress
from importlib import import_module

import psycopg
import pytest

from streambus_connect._config.file import read_sections
from streambus_connect._failure_points import intercepted
from streambus_connect._runtime.markers import MARKER_TOPIC
from streambus_connect.errors import OutageError
from tests.connect import commands
from tests.connect.conftest import Database
from tests.connect.pipeline import take_offline
from tests.connect.postgres import samples
from tests.support.slices import full_only

_COLUMNS = """
    select attname, regexp_replace(format_type(atttypid, atttypmod), '^copy.', ''), attnotnull,
        attgenerated, attnum in (
            select unnest(indkey) from pg_index where indrelid = attrelid and indisprimary)
    from pg_attribute where attrelid = to_regclass('{}') and attnum > 0 and not attisdropped
    order by 1
"""
MIGRATIONS = {
    "added": "alter table {} add a int[], add b text not null default 'b'",
    "dropped": "alter table {} drop v",
    "swapped": "alter table {} rename v to x; alter table {} rename m to v;"
    " alter table {} rename x to m",
    "widened": "alter table {} alter v type varchar(20); update {} set v = 'much longer'",
    "converted": "alter table {} alter v type int using length(v)",
    "rekeyed": "alter table {} drop constraint {}_pkey, add primary key (id, n)",
    "key_renamed": "alter table {} rename id to code",
    "keyless": "alter table {} drop constraint {}_pkey, replica identity full;"
    " insert into {} table {}",
    "required": "update {} set v = null; update {} set v = ''; alter table {} alter v set not null",
    "optional": "alter table {} alter n drop not null; update {} set n = null",
    "unseen": "alter table {} add a int; update {} set a = 1; alter table {} rename a to b",
    "computed": "alter table {} add g int generated always as (n * 2) stored",
    "truncated": "insert into {} values (7, 0); truncate {}; insert into {} values (8, 0)",
}


@pytest.fixture
def followed(copies):
    del copies.settings["lake"]
    copies.settings["copy"] |= {"follow_migrations": True, "dead_letters": "letters"}
    return copies


def contents(copies, table):
    with suppress(psycopg.errors.UndefinedTable):
        rows = copies.sql(f"select to_jsonb(r) from {table} r order by 1")
        return copies.sql(_COLUMNS.format(table)), rows


def wait_until_equal(copies, *tables):
    """No remedy is followed."""
    copies.start()
    for each in tables:
        wanted = contents(copies, each)
        with suppress(AssertionError, TimeoutError):
            copies.running["copy"].wait(lambda x=each, y=wanted: contents(copies, f"copy.{x}") == y)
        assert contents(copies, f"copy.{each}") == wanted, (each, list(copies.remedies()))


def wait_for_states(copies, *states):
    copies.running["copy"].wait(lambda: sorted(copies.states("copy")) == sorted(states))


@pytest.mark.parametrize("stopped", [pytest.param(None, marks=full_only), "copy"])
def test_copy_follows_each_kind_of_migration_despite_crashes(followed, stopped):
    followed.sql("create type mood as enum ('sad'); create table empty (id uuid primary key)")
    for name in (*MIGRATIONS, "old", "gone"):
        followed.sql(
            f"create table {name} (id int primary key, n int not null, v varchar(5), m mood[]);"
            f"insert into {name} values (1, 0, 'one', '{{sad}}'), (2, 0, null, null)"
        )
    wait_until_equal(followed, *MIGRATIONS, "old", "gone", "empty")
    followed.sql("create view copy.report as select id from copy.old")
    followed.stop(stopped)
    crashes = ["before migrate", "after migrate"]

    def crash(point):
        if stopped and point in crashes:
            crashes.remove(point)
            raise OutageError(point)

    for name, statement in MIGRATIONS.items():
        write = "update {} set n = n + 1"
        followed.sql(f"{write}; {statement}; {write}".replace("{}", name))
    followed.sql("alter type mood add value 'glad' before 'sad'")
    followed.sql("update dropped set m = '{glad}'; alter table empty add at timestamptz(3)")
    followed.sql("delete from old where id = 1; alter table old rename to new")
    followed.sql("update gone set n = 1; drop table gone")
    with intercepted(crash):
        wait_until_equal(followed, *MIGRATIONS, "old", "new", "gone", "empty")
    wait_for_states(followed)
    assert followed.sql("table copy.report") == [(2,)]
    assert followed.sql("select enum_range(null::copy.mood)::text") == [("{glad,sad}",)]
    assert not followed.running["copy"].status.dead_letters
    assert not list(followed.remedies())


def test_data_of_others_stays_and_an_obstacle_pauses_one_table(followed):
    tables = ("shared", "extended", "viewed", "free")
    followed.sql("create domain word as varchar(9) check (value <> '')")
    for name in tables:
        followed.sql(f"create table {name} (id int primary key, v text not null)")
        followed.sql(f"insert into {name} values (1, 'ours')")
    wait_until_equal(followed, *tables)
    followed.sql(
        "insert into copy.shared values (9, 'theirs'); create view copy.r as table copy.viewed;"
        "alter table copy.extended add note text default 'theirs';"
        "truncate shared; alter table shared drop v; insert into shared values (2);"
        "drop table extended; alter table viewed drop v"
    )
    kept = ("shop.public.extended", "stale", "dropped"), ("shop.public.shared", "stale", "others")
    wait_for_states(followed, *kept, ("shop.public.viewed", "paused", "migration"))
    assert "view copy.r depends on column v" in repr(followed.running["copy"].status.tables)
    followed.sql("alter table free add w word[]; update free set w = '{a}'")
    followed.running["copy"].wait(lambda: followed.rows("copy", "free")[0].get("w") == ["a"])
    followed.sql("drop view copy.r")
    wait_until_equal(followed, "viewed")
    wait_for_states(followed, *kept)
    assert followed.sql("table copy.shared order by 1") == [(2, None), (9, "theirs")]
    assert followed.sql("table copy.extended") == [(1, "ours", "theirs")]


def test_sequences_continue_after_those_of_the_source(followed):
    followed.both(
        "create table down (id int primary key generated always as identity (increment -2))"
    )
    followed.sql(
        "create table t (id serial primary key); create table empty (id serial primary key)"
    )
    followed.sql("insert into t default values; insert into down default values;" * 3)
    followed.sql("delete from t where id = 3; insert into down overriding system value values (-9)")
    wait_until_equal(followed, "t", "down", "empty")
    pipeline, sinks = followed.pipeline, dict(followed.settings)
    file = pipeline.file("all", sources={"shop": sinks.pop("shop")}, sinks=sinks)
    commands.wait_for(pipeline, file, "copy", lag=0)

    def advance(file, *words, code=0):
        found = commands.rows(pipeline, "sequences", file, "copy", *words, code=code)
        return [(each["before"], each["after"]) for each in found]

    assert advance(followed.file("copy"), "--dry-run") == [(-1, -11), (None, 1), (None, 3)]
    assert advance(file) == [(-1, -11), (None, 1), (None, 4)]
    insert = "insert into copy.{} default values returning id"
    assert [followed.sql(insert.format(x))[0][0] for x in ("down", "empty", "t")] == [-11, 1, 4]
    followed.stop("copy")
    followed.sql("delete from copy.t; insert into t values (0)")
    pipeline.records("shop.public.t", 3)
    assert advance(file, code=7) == [(-13, -13), (2, 2), (5, 5)]
    assert followed.sql("select setval('copy.t_id_seq', 1)") == [(1,)]  # as frameworks do
    assert "not a sql sink" in commands.connect(pipeline, "sequences", file, "shop", code=2)


def next_values(copies, *tables, code=0):
    wait_until_equal(copies, *tables)
    pipeline, sinks = copies.pipeline, dict(copies.settings)
    file = pipeline.file("all", sources={"shop": sinks.pop("shop")}, sinks=sinks)
    commands.wait_for(pipeline, file, "copy", lag=0)
    return [x["after"] for x in commands.rows(pipeline, "sequences", file, "copy", code=code)]


def test_shared_sequence_does_not_become_independent_identities(followed):
    followed.sql("create table a (id serial primary key); create table b (like a including all)")
    followed.sql("insert into a default values; insert into b default values")
    assert next_values(followed, "a", "b", code=7) == [None, None]
    followed.sql("create sequence copy.s")
    for name in "ab":
        followed.sql(f"alter table copy.{name} alter id set default nextval('copy.s')")
    assert next_values(followed, "a", "b") == [3, 3]


def test_restarted_sequence_continues_at_its_new_value(followed):
    followed.sql("create table t (id serial primary key); insert into t default values")
    followed.sql("alter sequence t_id_seq restart with 100")
    assert next_values(followed, "t") == [100]


def test_rows_alone_set_a_sequence_only_if_the_source_has_caught_up(followed, monkeypatch):
    followed.both("create table t (id int primary key)")
    followed.sql("alter table copy.t alter id add generated by default as identity")
    followed.sql("insert into t values (1)")
    sequences = import_module("streambus_connect._commands.sequences")  # not the command
    monkeypatch.setattr(sequences, "CATCH_UP_S", 120)
    assert next_values(followed, "t") == [2]
    followed.stop("shop")
    followed.sql("insert into t values (2)")
    monkeypatch.setattr(sequences, "CATCH_UP_S", 0)
    pipeline, sinks = followed.pipeline, dict(followed.settings)
    file = pipeline.file("all", sources={"shop": sinks.pop("shop")}, sinks=sinks)
    assert "may be too low" in commands.connect(pipeline, "sequences", file, "copy", code=7)


def test_sequences_are_in_doubt_while_the_markers_are_offline(followed, streambus_broker, tmp_path):
    followed.sql("create table t (id serial primary key); insert into t default values")
    followed.sql("select setval('t_id_seq', 100)")
    assert next_values(followed, "t") == [101]
    pipeline, sinks = followed.pipeline, dict(followed.settings)
    file = pipeline.file("all", sources={"shop": sinks.pop("shop")}, sinks=sinks)
    followed.sql("select setval('t_id_seq', 200)")
    take_offline(streambus_broker, pipeline.admin, MARKER_TOPIC, tmp_path / "second")
    text = commands.connect(pipeline, "sequences", file, "copy", code=7)
    assert f"{MARKER_TOPIC} is unavailable" in text


def test_sequence_stays_in_its_series(followed):
    followed.both("create table t (id serial primary key); alter sequence t_id_seq increment 2")
    followed.sql("insert into t values (6)")
    assert next_values(followed, "t") == [7]


def test_ordinary_role_copies_all_types_after_the_remedies_of_check(followed, postgres):
    values = [x for x in (*samples.COMMON, *samples.LOSSY, *samples.OTHER) if x[0] != "regtype"]
    followed.sql(f"{samples.create(values)}; {samples.insert(values)}")
    target = Database(postgres.create_database())
    target.execute("create role follower login; create type pair as (a int, b text)")
    followed.settings["copy"]["url"] = target.url.replace("postgres@", "follower@")
    for each in commands.rows(followed.pipeline, "check", followed.file("copy"), code=8):
        if str(each["remedy"]).endswith(";"):
            target.execute(each["remedy"])
    followed.start()
    sink = followed.running["copy"]
    target.execute(
        sink.wait(lambda: [x for x in sink.status.tables if x.phase == "paused"])[0].remedy
    )
    sink.wait_for_records(1)
    assert target.execute("select t::text from copy.t") == followed.sql("select t::text from t")


@pytest.mark.parametrize(
    ("source", "follows", "expected"),
    [("", "true", True), ("", "false", None), ("snapshot_on_change = false", "true", False)],
)
def test_following_sink_turns_on_the_snapshots_that_it_needs(tmp_path, source, follows, expected):
    file = tmp_path / "connect.toml"
    file.write_text(
        f"[sinks.b]\nfollow_migrations = {follows}\n[sources.a]\ntype = 'postgres'\n{source}"
    )
    assert read_sections(file, ["a"])[0].table.get("snapshot_on_change") is expected


def test_constant_defaults_reach_the_copy_without_a_snapshot(followed):
    followed.settings["shop"]["snapshot_on_change"] = False
    followed.sql("create table t (id int primary key) partition by range (id)")
    followed.sql("create table p partition of t default; insert into t values (1)")
    followed.settle("t")
    followed.stop("copy")
    followed.sql("insert into t values (2)")
    followed.sql(
        r"alter table t add a text not null default 'it''s \ 5%', add b int[] default '{1,2}',"
        " add c timestamptz default now(), add d text default ''"
    )
    followed.sql("alter table t alter a drop default; insert into t values (3, 'x', null)")
    followed.pipeline.records("shop.public.t", 3)
    followed.start("copy")
    followed.running["copy"].wait(lambda: not list(followed.differences(["t"])))
    assert len(followed.pipeline.records("shop.public.t")) == 3
