"""What the sink writes, and refuses, for each kind of table."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from random import Random

import pytest

from streambus_client import TopicPartition
from streambus_connect._sql.settings import SqlSettings
from streambus_connect.errors import ConfigError, FatalError, InvalidRecordError, OutageError

TOAST = "__debezium_unavailable_value"


def change(op, before=None, **after):
    return {"op": op, "before": before, "after": after or None, "source": {}}


def test_missing_fields_keep_defaults_and_stored_values(target):
    target.open("id int primary key, a text not null, b int default 7", mode="upsert")
    target.write({"id": 1, "a": "x"}, {"id": 2, "a": "y", "b": None}, {"id": 3, "a": "z"})
    target.write({"id": 3, "b": 1}, {"id": 1})
    assert target.rows() == [(1, "x", 7), (2, "y", None), (3, "z", 1)]


def test_insert_adds_every_row_and_skips_tombstones(target):
    target.open("a int default 7", exclude_fields=("b",))
    target.write({"a": 1}, {"a": 1, "b": 2}, None, {})
    assert target.rows() == [(1,), (1,), (7,)]


@pytest.mark.parametrize("constraint", ["primary key", "primary key deferrable", "unique"])
@pytest.mark.parametrize("deletes", [True, False])
def test_last_record_of_a_key_wins(target, constraint, deletes):
    """confluentinc/kafka-connect-jdbc#1081: one statement cannot upsert a key twice."""
    target.open(f"id bytea {constraint}, a int", mode="upsert", deletes=deletes)
    a, b = {"id": "YQ=="}, {"id": "Yg=="}
    target.write({"a": 1}, {"a": 2}, keys=[a, b])
    target.write({"a": 3}, None, {"a": 4}, keys=[a, b, a])
    assert target.rows() == [(b"a", 4)] + [(b"b", 2)] * (not deletes)


def test_record_key_is_preferred_to_a_surrogate_key(target):
    target.open("n serial primary key, id int unique, a int", mode="upsert")
    for a in (1, 2):
        target.write({"id": 5, "a": a}, keys=[{"id": 5}])
    assert target.rows() == [(1, 5, 2)]


def test_widened_source_key_overwrites_no_row(target):
    target.open("id int primary key, site int", mode="cdc")
    records = [change("c", id=1, site=each) for each in (1, 2)]
    keys = [{"id": 1}, {"id": 1, "site": 2}]
    with pytest.raises(OutageError, match="its primary key, as in the records"):
        target.write(*records, keys=keys)
    target.sql("alter table t drop constraint t_pkey, add primary key (id, site)")
    target.write(*records, keys=keys)
    assert sorted(target.rows()) == [(1, 1), (1, 2)]


def test_key_of_a_partitioned_source_pauses_only_before_an_overwrite(target):
    target.open("id int primary key, day date", mode="cdc")
    old, new = {"id": 1, "day": "2026-01-01"}, {"id": 1, "day": "2026-02-01"}
    [finding] = target.sink.check(target.batches(change("c", **old), keys=[old]))
    assert not finding.is_error
    target.write(change("c", **old), change("u", **old), keys=[old] * 2)
    for record in (change("c", **new), None):
        with pytest.raises(OutageError, match="its primary key, as in the records"):
            target.write(record, keys=[new])
    target.write(change("d", old), None, change("c", **new), keys=[old, old, new])
    assert target.sql("select id, day::text from t") == [(1, "2026-02-01")]


def test_source_with_a_new_prefix_continues_in_its_table(target):
    target.open("id int primary key, v text", mode="cdc")
    for prefix in ("old", "new"):
        target.open(mode="cdc")
        target.sink.context.topics = (f"{prefix}.*",)
        target.write(change("r", id=1, v=prefix), topic=f"{prefix}.public.t")
    assert (target.rows(), target.sink.context.warnings) == ([(1, "new")], [])
    target.sink.context.topics = ("*",)
    with pytest.raises(OutageError, match="have a key in common"):
        target.write(change("r", id=1, v="shard"), topic="shard.public.t")


def test_configured_key_can_change(target):
    target.open("code text unique, id int", mode="cdc", key=("code",))
    target.write(change("c", id=1, code="a"))
    target.write(change("u", {"id": 1, "code": "a"}, id=1, code="b"))
    assert target.rows() == [("b", 1)]


def test_zeros_outside_the_replica_identity_delete_nothing(target):
    target.open("id int primary key, code text", mode="cdc")
    target.write(change("c", id=0, code="a"), change("c", id=1, code="b"))
    target.write(change("u", {"id": 0, "code": "b"}, id=1, code="c"), keys=[{"id": 1}])
    assert target.rows() == [(0, "a"), (1, "c")]


def test_unchanged_toast_values_are_kept(target):
    """bruin-data/ingestr#805: an insert and a partial update in one batch."""
    target.open("id int primary key, a int, big text not null", mode="cdc")
    target.write(change("c", id=1, a=0, big="old"))
    updates = [change("u", id=each, a=1, big=TOAST) for each in (1, 2, 3)]
    target.write(change("c", id=2, a=0, big="new"), *updates)
    assert target.rows() == [(1, 1, "old"), (2, 1, "new")]
    with pytest.raises(InvalidRecordError, match="REPLICA IDENTITY FULL"):
        target.write(change("c", id=4, a=0, big=TOAST))


def test_generated_and_identity_columns(target):
    identity = "int generated always as identity"
    doubled = "int generated always as (a * 2) stored"
    target.open(f"id {identity} primary key, n {identity}, a int, b {doubled}", mode="cdc")
    target.write(change("r", id=5, n=6, a=1, b=2))
    target.write(change("u", id=5, n=6, a=2))
    assert target.rows() == [(5, 6, 2, 4)]
    with pytest.raises(InvalidRecordError, match="GENERATED ALWAYS"):
        target.write(change("u", id=5, n=7, a=2))


def test_keyless_table_changes_one_of_equal_rows(target):
    """cloudquery/cloudquery#13256: the whole row identifies a row."""
    target.open("a int, b json, c char(3)", mode="cdc")
    one, two, three = ({"a": each, "b": None, "c": "x"} for each in (1, 2, 3))
    target.write(*[change("c", **one)] * 3)
    target.write(change("u", one, **two), change("d", one), None, change("u", two, **three))
    assert target.rows() == [(1, None, "x  "), (3, None, "x  ")]
    for invalid in (change("d", two), change("u", **two)):
        with pytest.raises(InvalidRecordError, match="key"):
            target.write(invalid)


@pytest.mark.parametrize("size", [1, 2])
def test_rows_that_briefly_share_a_deferrable_key_both_stay(target, size):
    """eulerto/wal2json#62. The changes are those of `update t set id = id + 1`."""
    target.open("id int primary key deferrable, a text", mode="cdc")
    rows = [{"id": 1, "a": "x"}, {"id": 2, "a": "y"}]
    for _ in ("snapshot", "repeated"):
        target.write(*(change("r", **each) for each in rows))
    updates = [change("u", each, id=each["id"] + 1, a=each["a"]) for each in rows]
    for start in range(0, 2, size):
        target.write(*updates[start : start + size])
    assert target.rows() == [(2, "x"), (3, "y")]


@pytest.mark.parametrize("seed", range(8))
def test_unique_values_move_between_rows_of_a_batch(target, seed):
    """debezium/debezium#7801: merging and partitions reorder the changes of different keys."""
    target.open("id int primary key, seat int unique", mode="upsert")
    random, seats, moves = Random(seed), {each: each for each in range(5)}, []
    target.write(*({"id": each, "seat": each} for each in seats))
    for step in range(4):
        a, b = random.sample(range(5), 2)
        for key, seat in [(a, 100 + step), (b, seats[a]), (a, seats[b])]:
            seats[key] = seat
            moves.append({"id": key, "seat": seat})
    target.write(*sorted(moves, key=lambda each: each["id"] % 3))
    assert dict(target.rows()) == seats
    with pytest.raises(InvalidRecordError, match="t_seat_key") as caught:
        target.write({"id": 8, "seat": 8}, {"id": 9, "seat": 0})
    assert list(caught.value.records) == [("t", 0, 1)]


@pytest.mark.parametrize(
    ("kind", "value", "stored", "refused"),
    [
        ("numeric(5,2)", Decimal("1.500"), "1.50", [1.005, "1e-9", 1000, "AQ==", True]),
        ("numeric(5,2)[]", [1, None], "{1.00,NULL}", [[1.005], "{1.005}", {}, 1]),
        ("cents[]", [1], "{1.00}", [[1.005]]),
        ("money", 1.5, "$1.50", [1.005]),
        ("int", 2.0, "2", [1.5, 2**31, True, "", Decimal("1e999999999")]),
        ("real", 0.10000000149011612, "0.1", [16777217, 0.123456789, 1e39, 1e-50]),
        ("float8", Decimal("0.10000000000000001"), "0.1", [2**53 + 1, Decimal("1e999"), [1]]),
        ("varchar(2)", "éé", "éé", ["abc", "ab ", 123]),
        ("char(2)", "a", "a", ["abc"]),
        ('"char"', "a", "a", ["ab"]),
        ("name", "a", "a", ["a" * 64]),
        ("bit(3)", "101", "101", ["10", "1010", "/w=="]),
        ("varbit(3)", "01", "01", ["1010", "AQ=="]),
        ("bytea", "AP8=", "\\x00ff", ["not base64!", 1]),
        ("jsonb not null", "null", "null", ["text", None]),
        ("jsonb", {"a": Decimal("1.10")}, '{"a": 1.10}', [{"a": "\0"}]),
        ("date", "2024-02-29Z", "2024-02-29", ["today", "1/2/3", 20240229, "2024-02-29T10:00"]),
        ("time", "10:00:00.123456000", "10:00:00.123456", ["10:00:00.1234567", "10:00+02"]),
        ("time(0)", "10:00Z", "10:00:00", ["10:00:00.5", "23:59:60"]),
        ("timestamp", "2024-01-01T10:00Z", "2024-01-01 10:00:00", ["2024-01-01T10:00+02", 1]),
        ("timestamp(3)", "infinity", "infinity", ["2024-01-01T10:00:00.1234"]),
        ("timestamptz", "2024-01-01T10:00+02", "2024-01-01 08:00:00+00", ["2024-01-01T10:00"]),
        ("interval day", "P1D", "1 day", ["P1DT1H", 5, "PT0.0000001S"]),
        ("interval", "PT1.5S", "00:00:01.5", ["PT99999999999.000001S"]),
        ("real[]", "[0:1]={0.1, NULL}", "[0:1]={0.1,NULL}", ["{1,16777217}"]),
        ("daterange", "[2024-01-01,]", "[2024-01-01,)", ["[today,)", '(,"2024-01-01 10:00")', 1]),
        ("tsmultirange", "{empty}", "{}", ["{[2024-01-01 10:00:00.1234567,)}"]),
        ("tstzrange[]", ["(,)"], '{"(,)"}', [["[2024-01-01 10:00,)"], '{"[now,)"}']),
        ("item", '(1.5,",""",)', '(1.50,",""",)', ["(1.005,,)", "(,ab ,)", "(,,now)", {"a": 1}]),
        ("nest[]", ["({})"], '{"({})"}', [['("{""(1.005,,)""}")']]),
        ("tsquery", "a", "'a'", ["a b &"]),
    ],
)
def test_values_are_never_rounded_or_guessed(target, kind, value, stored, refused):
    target.sql("create domain cents as numeric(5,2); set timezone = 'UTC'")
    target.sql(
        "create type item as (a cents, b varchar(2), c date); create type nest as (a item[])"
    )
    target.open(f"v {kind}")
    for each in refused:
        with pytest.raises(InvalidRecordError):
            target.write({"v": each})
    target.write({"v": value})
    assert target.sql("select v::text from t") == [(stored,)]


def test_type_names_and_role_defaults_change_no_value(target):
    target.sql("create type money as (n int, unit text); create type date as enum ('soon')")
    url = f"{target.url}?options=-carray_nulls%3Doff"
    target.open("a public.money, b public.date, c text[]", url=url)
    target.write({"a": "(1,EUR)", "b": "soon", "c": [None]})
    assert target.rows() == [("(1,EUR)", "soon", [None])]


def trigger(body, event="before insert on t"):
    return f"""create function f() returns trigger language plpgsql as $$begin {body}; return new;
        end$$; create trigger f {event} for each row execute function f()"""


@pytest.mark.parametrize(("triggers", "stored"), [(None, 1), (False, 1), (True, 2)])
def test_triggers_do_not_change_captured_rows(target, triggers, stored):
    """dimitri/pgcopydb#288: a copied trigger fires a second time."""
    target.sql(
        "create table t (a int) partition by list (a); create table p partition of t default"
    )
    target.sql(trigger("new.a = 2", "before insert on p"))
    target.open(mode="cdc", triggers=triggers)
    assert ("skipped" in str(list(target.sink.check([])))) == (triggers is None)
    target.write(change("c", a=1))
    assert target.rows() == [(stored,)]


def test_rows_that_triggers_or_foreign_keys_reject_are_invalid(target):
    """confluentinc/kafka-connect-jdbc#920: a rejected row blocks the sink."""
    target.open("id int primary key, parent int references t")
    target.sql(trigger("if new.id < 0 then raise 'negative'; end if"))
    for row in ({"id": -1}, {"id": 1, "parent": 2}):
        with pytest.raises(InvalidRecordError):
            target.write(row)


def test_writers_of_the_same_rows_take_turns(target):
    """confluentinc/kafka-connect-jdbc#1076: two sinks deadlock on one table."""
    target.open("id int primary key, a int", mode="upsert")
    target.write({"id": 1})
    target.sql(trigger("perform pg_sleep(0.1)"))
    with ThreadPoolExecutor() as pool:
        writes = []
        for order in (1, -1):
            target.open(mode="upsert", url=f"{target.url}?options=-cdeadlock_timeout%3D50")
            batches = target.batches(*[{"id": each, "a": order} for each in (1, 2, 3)[::order]])
            writes.append(pool.submit(target.sink.write, batches, {}, {}))
        for each in writes:
            each.result(60)
    assert target.sql("select count(*), count(distinct a) from t") == [(3, 1)]


def test_view_keeps_its_triggers(target):
    target.open("id int primary key, a int references t", mode="cdc", key=("id",))
    target.sql("create view v as select distinct id from t")
    target.sql(trigger("insert into t values (new.id)", "instead of insert on v"))
    batches = target.batches(change("c", id=1, a=9)) + target.batches(change("c", id=2), topic="v")
    target.sink.write(batches, {}, {})
    assert target.rows() == [(1, 9), (2, None)]


def test_rows_move_between_partitions(target):
    """confluentinc/kafka-connect-jdbc#1092: the primary key must include the partition key."""
    target.sql("""create table t (id int, year int, primary key (id, year))
        partition by list (year);
        create table a partition of t for values in (1); create table b partition of t default""")
    target.open(mode="cdc")
    [finding] = target.sink.check(target.batches(change("c", id=1, year=1), keys=[{"id": 1}]))
    assert "set key = ['id']" in finding.remedy
    target.open(mode="cdc", key=("id",))
    target.write(change("c", id=1, year=1), change("c", id=2, year=1))
    target.write(change("u", id=1, year=2), None, keys=[{"id": 1}, {"id": 2}])
    assert target.rows() == [(1, 2)]


@pytest.mark.parametrize("key", ["primary key", ""])
def test_changes_leave_inheriting_tables_alone(target, key):
    """bucardo/bucardo#90: a child table has a topic of its own."""
    target.open(f"id int {key}, a int, b int", mode="cdc")
    target.sql("create table child () inherits (t); insert into child values (1, 0), (2, 0)")
    one, two = {"id": 1, "a": 0}, {"id": 2, "a": 0}
    target.write(change("c", **one), change("c", **two))
    target.write(change("d", one), change("u", two, id=2, a=7))
    assert target.sql("select id, a from only t") == [(2, 7)]
    assert target.sql("select id, a from child order by 1") == [(1, 0), (2, 0)]


@pytest.mark.parametrize("enabled", ["", "always"])
def test_changes_follow_rows_that_a_trigger_routes(target, enabled):
    target.open("id int primary key", mode="cdc", triggers=not enabled)
    target.sql("create table child () inherits (t)")
    target.sql(trigger("insert into child values (new.id); return null"))
    target.sql(f"alter table t enable {enabled} trigger f")
    target.write(change("c", id=1), change("c", id=2))
    target.write(change("d", {"id": 1}))
    assert target.sql("table child") == [(2,)]


def test_column_in_another_case_is_not_added_again(target):
    target.open("userId int", add_columns=True)
    with pytest.raises(OutageError, match="differ in case") as caught:
        target.write({"userId": 1})
    target.sql(str(caught.value).partition("to continue: ")[2])
    target.write({"userId": 1})
    assert target.rows() == [(1,)]


def test_check_warns_of_shared_tables_and_unique_values(target):
    target.open("id int primary key, mail text unique", mode="cdc")
    [batch] = target.batches(change("c", id=1), topic="sales.t")
    shared, unique = target.sink.check([batch, batch._replace(partition=1)])
    assert "same table" in shared.problem
    assert "DEFERRABLE" in unique.remedy
    for number, topic in enumerate(("t", "sales.t")):
        target.write(change("c", id=number), topic=topic)
    assert "same table" in str(target.sink.context.warnings)


@pytest.mark.parametrize("op", "cr")
def test_table_of_the_same_name_does_not_overwrite_rows(target, op):
    target.open("id int primary key, v text", mode="cdc")
    target.write(change("c", id=1, v="north"), topic="north.t")
    target.open(mode="cdc")
    with pytest.raises(OutageError, match="have a key in common"):
        target.write(change(op, id=1, v="south"), topic="south.t")
    target.write(change("d", {"id": 1}), change("c", id=1, v="new"), topic="north.t")
    assert target.rows() == [(1, "new")]
    target.open(mode="cdc", tables={"north.t": "t", "south.t": "t"})
    target.write(change(op, id=1, v="south"), topic="south.t")
    assert target.rows() == [(1, "south")]


def test_remedies_for_row_security_and_foreign_keys(target):
    url = target.url.replace("postgres@", "tenant@")
    target.open("id int primary key, a int references t", url=url, mode="cdc", triggers=False)
    target.sql("""create role tenant login; grant all on schema public to tenant;
        grant all on t to tenant; alter table t enable row level security""")
    for _ in range(2):
        with pytest.raises(OutageError):
            target.write(change("c", id=1, a=2))
        [finding] = target.sink.check([])
        target.sql(finding.remedy)
    target.open(url=url, mode="cdc")
    target.write(change("c", id=1, a=2))
    assert target.rows() == [(1, 2)]


def test_remedy_for_adding_columns_does_not_change_the_owner(target):
    target.open("id int", url=target.url.replace("postgres@", "guest@"), add_columns=True)
    target.sql("create role guest login; grant all on schema public to guest")
    target.sql("grant all on t to guest")
    [finding] = target.sink.check([])
    assert finding.remedy == "log in as the owner, or unset add_columns"


def test_narrowed_column_is_noticed(target):
    target.open("v numeric")
    target.write({"v": 1})
    target.sql("alter table t alter v type numeric(3)")
    with pytest.raises(InvalidRecordError, match="rounded"):
        target.write({"v": 1.5})


def test_added_columns_hold_later_values(target):
    target.open("id int", add_columns=True)
    target.write({"id": 1, "a": 1, "b": None, "c": "2024-01-01", "d": [1]})
    target.write({"id": 2, "a": 0.5, "b": True, "c": "soon", "d": {}})
    assert target.rows() == [(1, 1, "2024-01-01", [1], None), (2, 0.5, "soon", {}, True)]


def test_names_are_only_names(target):
    target.sql('create table "a.""B%s" (s int primary key)')
    target.open(mode="upsert", add_columns=True, table='public."a.""B%s"')
    row = {"s": 1, 'x"; drop table t; --': "'); --", "%s $1 {0}": "\\", "t": "a", "T": "b"}
    target.write(row)
    assert target.sql('select to_json(r) from "a.""B%s" r') == [(row,)]
    for name in ("", "x" * 64, "a\0", "ctid"):
        with pytest.raises(InvalidRecordError, match="exclude_fields"):
            target.write({"s": 1, name: 1})


def test_topics_map_to_tables():
    settings = SqlSettings(url="", table="{schema}.my_{table}", tables={"a.b": "{topic}"})
    assert settings.table_of("shop.sales.orders") == ("sales", "my_orders")
    assert settings.table_of("a.b") == ("a.b",)
    for template in ("", "a.b.c", "{name}", "x" * 64):
        with pytest.raises(ConfigError):
            SqlSettings(url="", table=template)


@pytest.mark.parametrize(
    "definition",
    [
        "create table other ()",
        "create table t (b int)",
        "create table t (a int) partition by range (a)",
        "create table t (a int, n smallserial); select setval('t_n_seq', 32767)",
        (
            "create function f() returns int language plpgsql as 'begin raise disk_full; end';"
            "create table t (a int, b int default f())"
        ),
    ],
)
def test_faults_of_the_destination_are_outages(target, definition):
    target.sql(definition)
    target.open()
    with pytest.raises(OutageError):
        target.write({"a": 1})
    assert target.sink.positions([TopicPartition("t", 0)]) == {}


def test_frozen_server_is_an_outage(target):
    target.open("a int", url=f"{target.url}?application_name=frozen")
    target.write({"a": 1})
    target.sink._database.timeout_ms = 1
    [(pid,)] = target.sql("select pid from pg_stat_activity where application_name = 'frozen'")
    os.kill(pid, signal.SIGSTOP)
    try:
        with pytest.raises(OutageError, match="did not respond"):
            target.write({"a": 2})
    finally:
        os.kill(pid, signal.SIGCONT)


def test_paused_task_loses_its_locks(target):
    target.open("a int", timeout_ms=1000)
    with pytest.raises(OutageError), target.sink._session() as paused:
        paused.execute("lock table t")
        target.sql("set lock_timeout = '60s'; insert into t values (1)")


def test_positions_of_a_newer_release_stop_the_sink(target):
    target.open("a int")
    target.write({"a": 1})
    target.sql("update streambus_offsets set version = 2")
    with pytest.raises(FatalError, match="newer release"):
        target.write({"a": 2})


@pytest.mark.parametrize("offsets_table", ["streambus_offsets", "other"])
def test_records_never_change_an_offsets_table(target, offsets_table):
    """Debezium captures the offsets table of the sink before it in a chain."""
    target.open("a int")
    target.write({"a": 1})
    target.open(mode="cdc", offsets_table=offsets_table)
    record = change("u", connector="out", topic="t", partition=0, next_offset=9)
    with pytest.raises(OutageError, match="is an offsets table"):
        target.write(record, topic="b.public.streambus_offsets")
    assert target.sql("select topic, next_offset from streambus_offsets") == [("t", 1)]
    samples = target.batches(record, topic="b.public.streambus_offsets")
    assert "is an offsets table" in str(list(target.sink.check(samples)))


@pytest.mark.parametrize("columns", [None, "id int, n serial"])
def test_remedies_of_check_make_the_sink_work(target, columns):
    """confluentinc/kafka-connect-jdbc#1127: the key has no unique constraint."""
    target.sql("drop role if exists writer; create role writer login")
    url = target.url.replace("postgres@", "writer@")
    target.open(columns, url=url, mode="cdc", table="public.t")
    record = change("c", id=1, at="2024-01-01T00:00:00Z", price=1.5, tags=["a"], note=None)
    samples = target.batches(record, keys=[{"id": 1}])
    for _ in range(4):
        for finding in list(target.sink.check(samples)):
            target.sql(finding.remedy)
    assert not list(target.sink.check(samples))
    target.write(record, keys=[{"id": 1}])
    assert target.sql("select id, pg_typeof(at)::text from t") == [(1, "timestamp with time zone")]


def test_check_reports_mode_samples_and_login(target):
    target.open("a varchar(1), b int not null")
    for record, text in [(change("c", a=1), "cdc"), ({"a": "ab"}, "truncated"), ({}, "lacks b")]:
        assert text in str(list(target.sink.check(target.batches(record))))
    assert target.sql("select to_regclass('streambus_offsets')") == [(None,)]
    target.open(url=target.url.replace("postgres@", "unknown_role@"))
    [finding] = target.sink.check([])
    assert "unknown_role" in finding.problem
