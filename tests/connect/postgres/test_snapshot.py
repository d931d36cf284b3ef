import json
import threading
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest
from psycopg.conninfo import make_conninfo

from streambus_connect._postgres import reader, snapshot
from tests.connect.postgres.driver import TABLE, events, ids
from tests.support.waiting import wait_until

ROWS = "insert into t select generate_series(1, 10)"
KEYS = {
    'text collate "und-x-icu"': ["a", "B", "c''\\\t{0}", "D"],
    "mood": ["sad", "fine", "happy"],
    "feeling": ["sad", "fine", "happy"],
    "email": ["a", "B", "c", "D"],
    "char(3)": ["aa", "ab", "ac"],
    "real": ["0.1", "0.7", "NaN"],
    "int[]": ["{2}", "{10}", "{10,1}"],
}


def replay(records):
    rows = {}
    for each in records:
        rows[each.key] = each.value and json.loads(each.value)["after"]
    return sorted(tuple(each.values()) for each in rows.values() if each)


@pytest.mark.parametrize("kind", KEYS)
def test_interrupted_snapshot_resumes_in_the_keys_order(shop, kind):
    """readysettech/readyset#1721, and sequinstream/sequin#2149 for enums."""
    rows = [(key, n) for key in KEYS[kind] for n in (9, 10)]
    values = [f"({number}, {n}, '{key}')" for number, (key, n) in enumerate(rows)]
    shop.sql(
        "create type mood as enum ('sad', 'fine', 'happy'); create domain feeling as mood",
        "create extension citext; create domain email as citext",
        f"create table t (id int, n int, k {kind}, primary key (k, n) include (id))",
        f"insert into t values {', '.join(reversed(values))}; analyze t",
    )
    records = shop.open().take(3) + shop.open().take(2)
    progress = shop.context.snapshot
    assert (progress.table, progress.rows, progress.rows_estimate) == ("public.t", 5, len(rows))
    assert ids(records + shop.open().drain()) == list(range(len(rows)))
    assert shop.context.snapshot is None


def test_keys_may_move_across_the_cursor(shop):
    shop.sql(TABLE, ROWS)
    records = shop.open().take(5)
    shop.sql("update t set id = 0 where id = 9", "update t set id = 20 where id = 2")
    shop.sql("delete from t where id in (3, 7)", "update t set v = 'x' where id in (4, 8)")
    assert replay(records + shop.open().drain()) == shop.sql("select * from t order by id")


def test_altered_key_restarts_the_table(shop):
    shop.sql(TABLE, ROWS)
    shop.open().take(5)
    shop.stop()
    shop.sql("alter table t alter id type text")
    assert len(shop.open().drain()) == 10


def test_no_key_goes_backwards_across_rounds(shop, monkeypatch):
    def write():
        random = Random(0)
        with shop.connect(autocommit=True) as connection:
            while allowed.acquire() and not done.wait(0.001):
                connection.execute(f"update t set v = v + 1 where id = {random.randrange(20)}")

    monkeypatch.setattr(snapshot, "ROUND_S", 0)
    shop.sql("create table t (id int primary key, v int default 0)", ROWS)
    done, records = threading.Event(), []
    allowed = threading.Semaphore(100)  # updates per round, so that any reader catches up
    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            shop.open()
            while not records or shop.position["pending"]:
                records += shop.take(1)
                if events(records[-1:])[0]["op"] == "r":
                    allowed.release(100)
                assert len(records) <= 10 + 11 * 100
        finally:
            done.set()
            allowed.release()
    writer.result()
    last, found = {}, events(records + shop.drain())
    for each in found:
        key, value = each["after"].values()
        assert key not in last or value == last[key] + (each["op"] == "u")
        last[key] = value
    assert sorted(last.items()) == shop.sql("select * from t order by id")
    assert len({each["source"]["lsn"] for each in found if each["op"] == "r"}) == 10


@pytest.fixture
def copying(shop):
    """A snapshot has copied the table a, and has yet to copy t and z."""
    shop.sql("create table a (id int primary key); insert into a values (0)", TABLE, ROWS)
    shop.sql("create table z (id int primary key); insert into z values (20)")
    shop.sql("alter table t add pin text default 'hush'")
    assert ids(shop.open(exclude_columns=("*.pin",)).take(1)) == [0]
    return shop


@pytest.mark.parametrize(
    ("migration", "rows"),
    [
        ("alter table t alter id type bigint", 10),
        ("alter table t drop v", 10),
        ("alter table t rename v to w; alter table t rename pin to v", 10),
        ("alter table t rename to u", 10),
        ("truncate t", 0),
        ("drop table t", 0),
    ],
)
def test_ddl_during_a_snapshot_delays_only_its_table(copying, migration, rows):
    copying.sql(migration)
    records = copying.take(1 + rows)
    assert ids(records) == [20, *range(1, rows + 1)]
    assert "hush" not in repr(records)
    copying.sql("insert into z values (21)")
    assert ids(copying.take(1)) == [21]


def test_locked_table_lets_the_others_copy_and_stream(copying, monkeypatch):
    monkeypatch.setattr(reader, "COPY_TURN_S", 0.99)  # shorter than the wait for the lock
    with copying.connect() as migration:
        migration.execute("alter table t drop v")
        copying.sql("insert into z values (21)")
        assert ids(copying.take(2)) == [20, 21]
    assert ids(copying.take(10)) == list(range(1, 11))


def test_stream_has_a_turn_between_many_locked_tables(shop, monkeypatch):
    monkeypatch.setattr(reader, "_TURN_FAILURES", 2)
    shop.sql(*(f"create table {x} (id int primary key)" for x in "abcdef"))
    shop.sql("insert into a values (0)")
    assert ids(shop.open().take(1)) == [0]
    with shop.connect() as migration:
        migration.execute("lock table b, c, d, e, f")
        shop.sql("insert into a values (1)")
        assert ids(shop.take(1)) == [1]
        assert set(shop.source._reader.members.failures) == {"public.b", "public.c"}


def test_copy_that_keeps_failing_is_paused_and_continues_after_its_remedy(shop):
    shop.sql(TABLE, ROWS, "create table z (id int primary key); insert into z values (20)")
    shop.sql("create role copier login replication; grant select on t, z to copier")
    shop.sql("create publication p for table t, z")
    records = shop.open(url=make_conninfo(shop.url, user="copier"), publication="p").take(4)
    shop.sql("revoke select on t from copier")
    assert ids(shop.open().drain()) == [20]
    assert shop.states() == [("public.t", "paused", "copy")]
    shop.sql("insert into z values (21)")
    assert ids(shop.take(1)) == [21]
    shop.sql(shop.context.tables[0].remedy)
    assert ids(records + shop.take(6)) == list(range(1, 11))
    wait_until(lambda: not (shop.read() or shop.states()))


def test_keyless_table_repeats_only_after_an_interruption(shop):
    shop.sql("create table t (id int); alter table t replica identity full")
    shop.open().sql(ROWS)
    assert [each["op"] for each in events(shop.take(3))] == ["r"] * 3
    assert ids(shop.open().drain()) == list(range(1, 11))
    assert shop.has_warned("copied again")
    shop.sql("delete from t where id = 4")
    [deleted] = shop.drain()
    assert (deleted.key, ids([deleted])) == (None, [4])
    assert shop.states() == [("public.t", "stale", "repeat")]
    copied = ids(shop.reset("snapshot", "public.t").open().drain())
    assert (copied, shop.states()) == ([1, 2, 3, *range(5, 11)], [])


def test_partitions_deliver_to_the_roots_topic(shop):
    """PeerDB-io/peerdb#2286"""
    shop.sql(f"{TABLE} partition by range (id)", "create table low (v text, id int not null)")
    shop.sql("alter table t attach partition low for values from (0) to (50)", ROWS)
    records = shop.open().take(4) + shop.open().drain()
    shop.sql("create table high partition of t default", "update t set id = 70 where id = 1")
    records += shop.open().drain()
    assert {each.topic for each in records} == {"shop.public.t"}
    assert replay(records) == shop.sql("select * from t order by id")


def test_tables_are_added_and_removed(shop):
    shop.sql(TABLE, "create table u (primary key (id)) inherits (t); insert into u values (5)")
    assert shop.open(exclude_tables=("re:PUBLIC.[u-z]",)).drain() == []
    assert ids(shop.open(exclude_tables=("*.t",)).drain()) == [5]
    assert shop.sql("select tablename from pg_publication_tables") == [("u",)]


def test_excluded_table_takes_its_partitions_along(shop):
    """lzlabs/pg_dumpbinary#15"""
    shop.sql(f"{TABLE} partition by range (id); create table p partition of t default", ROWS)
    shop.sql("create table other (id int primary key)")
    assert "partition public.p arrive" in str(shop.check(exclude_tables=("public.p",)))
    records = shop.open(exclude_tables=("public.t",)).drain()
    shop.sql("update t set v = 'hush'")
    assert records + shop.drain() == []


def test_unselected_child_table_is_reported(shop):
    """timescale/timescaledb#2073: the parent of a hypertable's chunks has no rows."""
    shop.sql(TABLE, "create table chunk (primary key (id)) inherits (t)")
    assert "inheriting" not in str(shop.check())
    shop.open(tables=("public.t",))
    assert shop.has_warned("such as public.chunk")


def test_odd_names_are_quoted_and_excluded_columns_stay_hidden(shop):
    table = '''"a'; ""{0}%s\\é"'''
    shop.sql(f'create table {table} ("k""%" int primary key, pin text)')
    shop.sql(f"alter table {table} replica identity full; insert into {table} values (1, 'hush')")
    records = shop.open(exclude_columns=("*.pin",)).take(1) + shop.open().drain()
    shop.sql(f"update {table} set pin = 'hush!'")
    records += shop.drain()
    assert [each["after"] for each in events(records)] == [{'k"%': 1}] * 2
    assert records[0].topic == "shop.public.a_____0__s__"
    assert "hush" not in repr(records)


def test_snapshot_obeys_the_publications_filter_and_columns(shop):
    if shop.sql("show server_version_num") < [("150000",)]:
        pytest.skip("row filters need PostgreSQL 15")
    shop.sql(TABLE, ROWS, "create publication p for table t (id) where (id > 9)")
    assert [each["after"] for each in events(shop.open(publication="p").drain())] == [{"id": 10}]


def test_generated_column_keeps_a_table_writable(shop):
    shop.sql("create table t (id int primary key, g int generated always as (id * 2) stored)")
    shop.sql("alter table t replica identity full; insert into t values (1)")
    assert events(shop.open().drain())[0]["after"] == {"id": 1, "g": 2}
    shop.sql("update t set id = 1")
    assert ids(shop.drain()) == [1]


def test_stream_continues_while_a_snapshot_awaits_a_transaction(shop):
    shop.sql(TABLE)
    shop.open().drain()
    shop.sql("create table u (id int primary key)")
    with shop.connect() as slow:
        slow.execute("insert into u values (2)")
        shop.open().read()
        shop.sql("insert into t values (1)")
        assert ids(shop.take(1)) == [1]
    assert ids(shop.drain()) == [2]


@pytest.mark.parametrize("seed", range(1))
def test_random_writes_and_crashes_during_a_snapshot_replay_to_the_tables(shop, monkeypatch, seed):
    monkeypatch.setattr(reader, "COPY_TURN_S", 0)
    random, records = Random(seed), []
    shop.sql(
        "create table a (id int primary key, v int); create table b (like a including all)",
        "create table c (like a including all) partition by range (id)",
        "create table low partition of c for values from (0) to (30)",
        "create table high partition of c default; alter table b replica identity full",
        *(f"insert into {each} select generate_series(0, 60, 2)" for each in "abc"),
    )

    def statement():
        table, old, new = random.choice("abc"), random.randrange(60), random.randrange(60)
        is_free = f"{new} not in (select id from {table})"
        choices = [
            f"insert into {table} select {new} where {is_free}",
            f"update {table} set id = {new} where id = {old} and {is_free}",
            f"update {table} set v = {new} where id between {old} and {old + 3}",
            f"delete from {table} where id = {old}",
        ]
        return random.choice(choices)

    records += shop.open().take(1)
    for _ in range(40):
        shop.sql(";".join(statement() for _ in range(3)))
        stored, fate = shop.position, random.random()
        batch = shop.read(random.randint(1, 15), confirm=fate > 0.2)
        if fate < 0.1:  # the batch was not committed
            shop.position, batch = stored, []
        records += batch
        if fate < 0.3:
            shop.open()
    records += shop.drain()
    for table in "abc":
        own = [each for each in records if each.topic == f"shop.public.{table}"]
        assert replay(own) == shop.sql(f"select * from {table} order by id")
    changes = [(x["op"], x["source"]["lsn"]) for x in events(records) if x["op"] != "r"]
    assert len(changes) == len(set(changes))
