from contextlib import closing

import pytest

from streambus_connect._postgres import reader, slot
from streambus_connect._postgres.pgoutput import parse_lsn
from streambus_connect.errors import ConfigError, FatalError, GapError, OutageError
from tests.connect.postgres.driver import TABLE, Driver, ids
from tests.support.postgres import Postgres
from tests.support.waiting import wait_until

DROP = "select pg_drop_replication_slot('streambus_shop')"
CREATE = "select pg_create_logical_replication_slot('streambus_shop', 'pgoutput')"
ALTER = "alter publication streambus_shop"
GAPS = {
    "is missing": [DROP],
    "ahead of": [DROP, CREATE],
    "dropped or replaced": ["drop publication streambus_shop"],
}
INTERRUPTIONS = {
    "left": [f"{ALTER} drop table t", f"{ALTER} add table t"],
    "re-created": ["drop table t", TABLE],
    "swapped": ["alter table t rename to former", TABLE],
}


def assert_gap(shop, problem):
    for _ in range(2):
        with pytest.raises(GapError, match=f"{problem}.*streambus connect reset"):
            shop.open()
    copied = set(ids(shop.reset("snapshot").open().drain()))
    assert copied == {each for [each] in shop.sql("select id from t")}


@pytest.mark.parametrize("problem", GAPS)
def test_gap_stops_the_source_until_a_reset(shop, problem):
    """debezium/debezium#3970"""
    shop.sql(TABLE)
    shop.open().drain()
    shop.stop()
    shop.sql(*GAPS[problem], "insert into t values (1)")
    assert problem in shop.errors()[0].problem
    assert_gap(shop, problem)


@pytest.mark.parametrize("name", INTERRUPTIONS)
def test_interrupted_table_is_paused_while_the_others_continue(shop, name):
    """estuary/connectors#2279"""
    shop.sql(TABLE, "create table u (id int primary key)")
    shop.open().drain()
    shop.stop()
    shop.sql(*INTERRUPTIONS[name], "insert into t values (1); insert into u values (2)")
    assert "--snapshot public.t" in shop.errors()[0].remedy
    assert 2 in ids(shop.open().drain() + shop.open().drain())
    assert shop.states() == [("public.t", "paused", "interrupted")]
    assert (ids(shop.reset("snapshot", "public.t").open().drain()), shop.states()) == ([1], [])


def test_open_migration_delays_no_other_table(shop):
    shop.sql(TABLE, "create table u (id int primary key)")
    shop.open().drain()
    shop.stop()
    shop.sql("create table new (id int primary key); insert into new values (3)")
    with shop.connect() as migration:
        migration.execute("alter table t add n int; alter table new add n int")
        shop.sql("insert into u values (2)")
        assert ids(shop.open().take(1)) == [2]
        assert shop.states() == [("public.new", "paused", "locked")]
    assert ids(shop.open().drain()) == [3]


def test_running_source_notices_a_dropped_publication(shop, monkeypatch):
    """electric-sql/electric#3322"""
    monkeypatch.setattr(reader, "RECONCILE_S", 0)
    shop.sql(TABLE)
    shop.open().drain()
    shop.sql("drop publication streambus_shop")
    with pytest.raises(GapError):
        shop.read()


def test_stream_that_ends_at_a_dropped_publication_delivers_the_earlier_changes(shop):
    shop.sql(TABLE)
    shop.open().drain()
    shop.stop()
    shop.sql("insert into t values (1)", *GAPS["dropped or replaced"], "insert into t values (2)")
    if shop.reset("snapshot").open().position["restarts"]:  # version 18 skips the change instead
        wait_until(lambda: not shop.sql("select 1 from pg_replication_slots where active"))
    assert ids(shop.take(1) + shop.drain()) == [1, 1, 2]


def test_foreign_positions_are_refused(shop):
    shop.sql(TABLE)
    shop.open().drain()
    shop.position["system"] = "1"
    assert_gap(shop, "system identifier")
    for position in (shop.position | {"version": 3}, 7, {"debezium": {"snapshot": "INITIAL"}}):
        shop.position = position
        with pytest.raises(FatalError, match="initial_position"):
            shop.open()


def test_resets(shop):
    shop.sql(TABLE, "create table u (id int primary key); insert into u values (9)")
    assert shop.open(snapshot=False).drain() == []
    shop.sql("insert into t values (1)")
    assert ids(shop.reset("snapshot", "public.u").open(snapshot=True).drain()) == [1, 9]
    shop.sql("insert into t values (2)")
    assert shop.reset("latest").open().drain() == []
    assert ids(shop.reset("earliest").open().drain()) == [1, 2, 9]
    with pytest.raises(ConfigError, match="not a table"):
        shop.reset("snapshot", "u")
    assert shop.reset("drop").position is None
    shop.stop()  # a snapshot's temporary slot ends with its server process
    assert not shop.sql("select 1 from pg_replication_slots union select 1 from pg_publication")


@pytest.fixture
def own(postgres):
    """A source on a server that the test may damage."""
    with Postgres() as server, closing(Driver(server.url())) as shop:
        shop.sql(TABLE)
        shop.open().drain()
        shop.stop()
        yield server, shop


def test_restored_disk_image_and_invalidated_slot_are_gaps(own):
    server, shop = own
    server.stop()
    server.run("/bin/cp", "-a", "data", "image")
    server.start()
    shop.sql("insert into t values (1)")
    assert ids(shop.open().drain()) == [1]
    shop.stop()
    server.stop()
    server.data = server.folder / "image"
    server.settings["max_slot_wal_keep_size"] = "1MB"
    server.start()
    with pytest.raises(GapError, match="restored"):
        shop.open()
    shop.sql("insert into t values (2)", "insert into t select generate_series(3, 3000)")
    assert_gap(shop, "restored to an earlier state")
    shop.stop()
    shop.sql(*["select pg_switch_wal()", "checkpoint"] * 3)
    assert_gap(shop, "invalidated")


def test_crash_that_moves_the_slot_back_is_no_restore(own):
    server, shop = own
    shop.sql("insert into t values (1)", "insert into t values (2), (3)")
    assert ids(shop.open().take(2)) == [1, 2]
    server.stop("immediate")
    server.start()
    assert (ids(shop.open().drain()), shop.states()) == ([3], [])


def test_hidden_change_is_no_restore_if_its_table_awaits_a_copy(shop, monkeypatch):
    """The position passes a change without reading it, as it can on 16.8."""
    shop.sql(TABLE)
    shop.open().drain()
    shop.sql("insert into t values (1)")
    shop.take(1, confirm=False)
    shop.stop()
    [[end]] = shop.sql("insert into t values (2)", "select pg_current_wal_flush_lsn() - '0/0'")
    passed = shop.position | {"lsn": int(end), "changes": 0, "pending": ["public.t"]}
    unfixed = dict.fromkeys(range(99), 99)
    for fixed, difference in (
        ({}, {}),
        (unfixed, {"pending": []}),
        (unfixed, {"cursor": {"table": "public.t", "order": "", "key": [], "rows": 1}}),
        (unfixed, {"last_commit": [passed["last_commit"][0], 1]}),
    ):
        monkeypatch.setattr(slot, "FIXED_MINOR_VERSIONS", fixed)
        shop.position = passed | difference
        with pytest.raises(GapError, match="restored"):
            shop.open()
    shop.position = passed
    assert ids(shop.open().drain()) == [1, 2]


def test_failover_resumes_or_stops(own):
    """patroni/patroni#1056: only version 17 and later copy the slot to a standby."""
    primary, shop = own
    has_failover = int(shop.sql("show server_version_num")[0][0]) >= 170_000
    standby = Postgres(hot_standby_feedback="on")
    options = ("-R", "-C", "-S", "standby", "-c", "fast", "--no-sync")
    standby.run("pg_basebackup", "-d", primary.url(), "-D", standby.data, *options)
    with standby:
        other = Driver(standby.url())
        assert "standby" in other.errors()[0].problem

        def replicate():
            [[end]] = shop.sql("select pg_current_wal_flush_lsn()::text")
            replayed = "select pg_last_wal_replay_lsn() - '0/0'"
            wait_until(lambda: other.sql(replayed)[0][0] >= parse_lsn(end))

        def is_synchronized():
            shop.sql("select pg_current_xact_id()", "checkpoint")
            shop.drain()
            replicate()
            session.execute("select pg_sync_replication_slots()")
            return other.sql("select 1 from pg_replication_slots where not temporary")

        shop.sql("insert into t values (1)")
        assert ids(shop.open().drain()) == [1]
        if has_failover:
            with other.connect(autocommit=True) as session:
                wait_until(is_synchronized, timeout_s=60)
        shop.sql("insert into t values (2)")
        replicate()
        other.position = shop.position
        other.sql("select pg_promote()", "insert into t select generate_series(3, 999)")
        shop.sql("insert into t values (-1)")
        assert ids(shop.drain()) == [2, -1]
        with pytest.raises(GapError, match="promoted while it was behind"):
            shop.open(url=standby.url())
        with closing(other):
            if has_failover:
                assert ids(other.open().drain()) == list(range(2, 1000))
            else:
                assert_gap(other, "is missing")


def test_stalled_source_lets_the_server_shut_down(own):
    """Mooncake-Labs/moonlink#819, patroni/patroni#3022: as while the brokers are down."""
    server, shop = own
    shop.open().drain()
    shop.sql("insert into t values (1)")
    server.run("pg_ctl", "-D", server.data, "-m", "fast", "-t", "20", "stop")
    with pytest.raises(OutageError):
        shop.read()
    server.settings["synchronous_standby_names"] = "'*'"
    server.start()
    assert ids(shop.open().drain()) == [1]
    assert "synchronous standby" in str(shop.check())


def test_second_cluster_leaves_the_slot_and_publication_alone(shop, monkeypatch):
    """yugabyte/yugabyte-db#21823, debezium/debezium#4489"""
    shop.sql(TABLE, "create table u (id int primary key)")
    shop.open(tables=("public.t",)).drain()
    with closing(Driver(shop.url)) as other:
        with monkeypatch.context() as patch:
            patch.setattr(slot, "RELEASE_S", 0)
            with pytest.raises(FatalError, match="in use"):
                other.open(tables=("public.u",))
        shop.stop()
        with pytest.raises(FatalError, match="another source or cluster"):
            other.open()
        other.open(slot="second").drain()
        shop.sql("insert into t values (1); insert into u values (2)")
        assert (ids(shop.open().drain()), ids(other.drain())) == ([1], [2])


def test_crash_before_the_first_checkpoint_keeps_the_slot(shop):
    shop.sql(TABLE)
    shop.open(snapshot=False).sql("insert into t values (1)")
    assert ids(shop.open().drain()) == [1]


MISSED = {
    "TRUNCATE of public.t": ["truncate t"],
    "attached to public.t": [
        "alter table t detach partition p; insert into p values (1)",
        "alter table t attach partition p default",
    ],
    "public.t went to another topic": [
        "alter table t rename to u; insert into u values (1)",
        "alter table u rename to t",
    ],
}


@pytest.mark.parametrize("problem", MISSED)
def test_event_without_records_is_reported_until_a_snapshot(shop, problem):
    shop.sql(f"{TABLE} partition by range (id)")
    shop.open().drain()
    shop.sql("create table p partition of t default")
    shop.open().drain()
    assert not shop.context.warnings
    shop.stop()
    shop.sql(*MISSED[problem])
    shop.open().drain()
    shop.context.warnings.clear()
    shop.open().drain()
    assert shop.has_warned(problem)
    assert problem in str(shop.check())
    copied = ids(shop.reset("snapshot", "public.t").open().drain())
    assert copied == [each for [each] in shop.sql("select id from t")]
    assert problem not in str(shop.check())
