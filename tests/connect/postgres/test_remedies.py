"""Follows each remedy of the source's ``check``, and those for tables that are gone."""

import re
import shutil
from contextlib import closing
from typing import NamedTuple

import pytest

from streambus_connect._postgres import pgoutput
from streambus_connect.errors import FatalError, OutageError
from tests.connect.postgres.driver import TABLE, Driver, events, ids
from tests.support.postgres import Postgres
from tests.support.waiting import wait_until


class Case(NamedTuple):
    """The step is SQL or changed settings. Without one, the remedy itself is the SQL."""

    setup: str
    settings: dict
    step: str | dict | None = None


PARTS = f"{TABLE} partition by list (id); create table p partition of t default"
KEY = "alter table t drop constraint t_pkey, add primary key"
CHILD = f"{TABLE}; create table child (primary key (id)) inherits (t)"
GENERATED = f"{TABLE}; alter table t add g int generated always as (id) stored"
ONLY_T, THEIRS = {"tables": ("public.t",)}, {"publication": "theirs"}
CASES = {
    "correct the name": Case(TABLE, {"tables": ("public.T",)}, ONLY_T),
    "include it": Case(TABLE, {"exclude_columns": ("*.id",)}, {"exclude_columns": ()}),
    "list the other partitions": Case(
        f"{PARTS}; create table q partition of t for values in (0); insert into q values (0)",
        {"exclude_tables": ("public.q",)},
        {"tables": ("public.p",)},
    ),
    "not deferrable": Case(
        f"{TABLE}; {KEY} (id) deferrable, replica identity full", {}, f"{KEY} (id)"
    ),
    "add them to tables": Case(CHILD, ONLY_T, {"tables": ("public.t", "public.child")}),
    "or exclude_tables": Case(CHILD, ONLY_T, {"exclude_tables": ("public.child",)}),
    "SET (publish = ": Case(
        f"{TABLE}; create publication theirs for table t with (publish = 'insert')", THEIRS
    ),
    "SET (publish_via_partition_root": Case(
        f"{PARTS}; create publication theirs for table t", THEIRS | ONLY_T
    ),
    "rename one of them": Case(
        f'{TABLE}; create schema a; create table a."b.c" (id int primary key);'
        ' create schema "a.b"; create table "a.b".c (id int primary key)',
        {"tables": ("*",)},
        'alter table "a.b".c rename to d',
    ),
}
BEFORE_18 = {
    "a key of ordinary columns": Case(
        f"{GENERATED}; {KEY} (g)",
        {},
        "create unique index plain on t (id); alter table t replica identity using index plain",
    ),
    "add it to exclude_columns": Case(GENERATED, {}, {"exclude_columns": ("public.t.g",)}),
}
SINCE_18 = {
    "SET (publish_generated_columns": Case(
        f"{GENERATED}; {KEY} (g); create publication theirs for table t", THEIRS
    ),
}


def follow(shop, remedy, step=None):
    [printed] = {each.remedy for each in shop.check() if remedy in each.remedy}
    if isinstance(step, dict):
        shop.settings |= step
    else:
        shop.sql(*(step or printed).split(";"))


def assert_replicates(shop):
    shop.sql("insert into t values (1, 'a')")
    records = shop.open().drain()
    shop.sql("update t set v = 'b' where id = 1")
    rows = [each["after"] for each in events(records + shop.drain())]
    assert ([(x["id"], x["v"]) for x in rows], shop.states()) == ([(1, "a"), (1, "b")], [])


def assert_resolved(shop, remedy, case):
    shop.sql(case.setup)
    shop.settings |= case.settings
    follow(shop, remedy, case.step)
    assert not [each for each in shop.check() if each.is_error or remedy in each.remedy]
    assert_replicates(shop)


@pytest.mark.parametrize("remedy", CASES)
def test_remedy_of_check_lets_rows_and_changes_arrive(shop, remedy):
    assert_resolved(shop, remedy, CASES[remedy])


def test_remedies_for_generated_columns(shop):
    is_old = shop.sql("show server_version_num") < [("180000",)]
    for remedy, case in (BEFORE_18 if is_old else SINCE_18).items():
        assert_resolved(shop, remedy, case)
        shop.reset("drop").sql("drop table t")


def test_new_partition_with_a_full_identity_stays_writable(shop):
    shop.sql("create table t (id int, v text) partition by list (id)")
    shop.sql("alter table t replica identity full")
    shop.open().drain()
    step = "create table p partition of t default; alter table p replica identity full"
    follow(shop, "create each with REPLICA IDENTITY FULL", step)
    assert_replicates(shop)


def test_remedies_for_a_wrong_login_slot_and_position(shop):
    shop.sql(
        TABLE,
        "select pg_create_physical_replication_slot('physical')",
        "select pg_create_logical_replication_slot('theirs', 'pgoutput')",
    )
    for shop.position in (7, {"debezium": {"snapshot": "INITIAL"}}):
        with pytest.raises(FatalError, match=r"(correct|remove) initial_position"):
            shop.open()
    shop.position = None
    shop.settings |= {"url": f"{shop.url}_missing", "slot": "physical"}
    follow(shop, "check url", {"url": shop.url})
    follow(shop, "choose another name", {"slot": "theirs"})
    follow(shop, "or set another slot", {"slot": "ours"})
    assert_replicates(shop)


@pytest.mark.parametrize("grant", ["select on pg_locks", "execute on function pg_lock_status()"])
def test_role_without_pg_locks_copies_and_streams_with_a_warning(shop, grant):
    role = database = shop.url.rpartition("/")[2]
    shop.sql(TABLE, "insert into t values (1), (2)", f"create role {role} login replication")
    shop.sql(f"alter table t owner to {role}", f"revoke {grant} from public")
    shop.sql(f"grant create on database {database} to {role}")
    assert not shop.errors(url=shop.url.replace("postgres@", f"{role}@"))
    assert ids(shop.open().take(1)) == [1]
    watched = f"select 1 from pg_stat_activity where usename = '{role}' and query ~ 'get_activity'"
    wait_until(lambda: shop.sql(watched), "the copy's watchdog", timeout_s=60)
    assert ids(shop.drain()) == [2]
    shop.sql("insert into t values (3)")
    assert ids(shop.drain()) == [3]
    follow(shop, "pg_locks")
    assert "pg_locks" not in str(shop.check())


@pytest.mark.usefixtures("postgres")
def test_remedies_prepare_a_new_server():
    server = Postgres()
    del server.settings["wal_level"]
    with server, closing(Driver(server.url())) as shop:
        shop.sql(TABLE, "alter system set max_replication_slots = 0")
        shop.sql("alter system set synchronous_standby_names = '*'")
        follow(shop, "wal_level")
        server.stop()
        server.start()
        follow(shop, "max_replication_slots")
        follow(shop, "max_slot_wal_keep_size")
        follow(shop, "replace *", "alter system set synchronous_standby_names = ''")
        server.stop()
        server.start()
        assert not shop.check()
        assert_replicates(shop)


def test_old_server_is_untouched_until_it_is_upgraded(shop, line):
    """The proxy makes the server report version 13 until the upgrade."""
    shop.sql(TABLE)
    line.edits = lambda data: re.sub(rb"(?<=server_version\0)\d\d", b"13", data)
    assert [each.remedy for each in shop.errors()] == ["upgrade to 14 or later"]
    with pytest.raises(OutageError, match="upgrade to 14 or later"):
        shop.open()
    assert shop.sql("table pg_replication_slots") == shop.sql("table pg_publication") == []
    line.edits = lambda data: data
    assert not shop.errors()
    assert_replicates(shop)


def request_messages(data):
    """Make the server also send the messages of `pg_logical_emit_message`."""
    if b"START_REPLICATION" not in data:
        return data
    query = data[5:].replace(b"(proto_version", b"(messages 'true', proto_version")
    return b"Q" + (len(query) + 4).to_bytes(4) + query


def test_upgrade_delivers_the_changes_around_an_unknown_message(shop, line, monkeypatch):
    """The newer release is this code, except that it skips such a message."""
    shop.sql(TABLE)
    line.edits = request_messages
    records = shop.open().drain()
    shop.sql("""insert into t values (1); select pg_logical_emit_message(true, 'app', 'text');
        insert into t values (2)""")
    with pytest.raises(FatalError, match="unknown message M") as caught:
        wait_until(lambda: records.extend(shop.read()), timeout_s=60, pause_s=0)
    assert caught.value.remedy == "upgrade streambus-connect"
    monkeypatch.setattr(pgoutput, "_TYPE", ord("M"))
    assert (ids(records + shop.open().drain()), shop.states()) == ([1, 2], [])


def copy_again(shop):
    [table] = re.findall("--snapshot ([^`]+)", shop.context.tables[0].remedy)
    return shop.reset("snapshot", table).open().drain()


def test_outbox_that_was_unreadable_delivers_its_first_events(shop):
    box = "create table {} (id int primary key, aggregatetype text, aggregateid text, payload text)"
    shop.sql(box.format("box"), "create role courier login replication")
    shop.sql("create publication theirs for table box")
    url = shop.url.replace("postgres@", "courier@")
    shop.open(url=url, tables=(), outbox="public.box*", **THEIRS).drain()
    shop.sql(box.format("box2"), "insert into box2 values (1, 'order', 'k', '1')")
    shop.sql("alter publication theirs add table box2")
    assert shop.open().drain() == []
    follow(shop, "provide SELECT", "grant select on box2 to courier")
    assert ([each.value for each in copy_again(shop)], shop.states()) == ([b"1"], [])


def test_snapshot_delivers_the_changes_that_were_omitted_for_their_key(shop):
    shop.sql(TABLE)
    shop.open(exclude_columns=("*.v",)).drain()
    shop.stop()
    shop.sql(f"{KEY} (id, v)", "insert into t values (1, 'hush')", f"{KEY} (id)")
    assert shop.open().drain() + shop.open().drain() == []
    assert shop.states() == [("public.t", "stale", "omitted")]
    assert ([x["after"] for x in events(copy_again(shop))], shop.states()) == ([{"id": 1}], [])


def remedy_of(copies, name, reason):
    sink = copies.running[name]
    return sink.wait(lambda: [x.remedy for x in sink.status.tables if x.reason == reason])[0]


def test_removed_copies_of_a_dropped_table_stay_removed_and_a_lost_copy_returns(copies):
    for name in ("copy", "lake"):
        copies.settings[name]["follow_migrations"] = True
    copies.sql(f"{TABLE}; create table gone (id int primary key)")
    copies.sql("insert into t values (1); insert into gone values (1)")
    copies.settle("t", "gone")
    copies.sql("insert into copy.gone values (9); drop table gone")
    copies.sql(remedy_of(copies, "copy", "dropped"))
    remedy = remedy_of(copies, "lake", "dropped")
    copies.stop("lake")
    shutil.rmtree(re.search("delete the folder (.*?), and", remedy)[1])
    copies.reset(*re.search("reset FILE ([^`]+)", remedy)[1].split())
    copies.running["copy"].wait(lambda: not copies.states("copy"))

    copies.stop("copy")
    copies.sql("drop table copy.t; insert into t values (2)")
    copies.start()
    copies.follow("copy", remedy_of(copies, "copy", "migration"))
    copies.settle("t")
    assert len(copies.followed) == 1
    for name in ("copy", "lake"):
        copies.running[name].wait(lambda name=name: not copies.states(name))
        assert copies.rows(name, "gone") == []


def test_snapshot_removes_outdated_rows_once_the_destination_permits_it(copies):
    del copies.settings["lake"]
    copies.both(TABLE)
    copies.sql("insert into t values (1), (2)")
    copies.settle("t")
    copies.lose_slot()
    copies.sql("""delete from t where id = 2;
        create function refuse() returns trigger language plpgsql as 'begin raise disk_full; end';
        create trigger guard before delete on copy.t execute function refuse();
        alter table copy.t enable always trigger guard""")
    copies.reset("shop", "--snapshot")
    assert remedy_of(copies, "copy", "removal").startswith("fix the destination")
    copies.sql("drop trigger guard on copy.t")
    copies.settle("t")
    assert not copies.followed
