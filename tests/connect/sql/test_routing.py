"""A topic stays in the table that it has filled, whatever else appears in the destination."""

import re
import tomllib

import pytest

from streambus_client import TopicPartition
from streambus_connect import Position
from streambus_connect.errors import InvalidRecordError, OutageError

TOPIC = "shop.sales.t"
SLOT = "select pg_create_logical_replication_slot('reports', 'pgoutput', true)"
PUBLISH = "create publication reports for table sales.t"


@pytest.fixture(autouse=True)
def _schema(target):
    target.sql("create schema sales")
    yield
    target.sql("drop schema sales cascade; drop publication if exists reports")
    target.sql("""select pg_drop_replication_slot(slot_name) from pg_replication_slots
        where database = current_database()""")


def create(target, *names):
    for name in names:
        target.sql(f"create table {name} (id int primary key)")


def event(number, schema="sales", name="t"):
    return {"op": "c", "after": {"id": number}, "source": {"schema": schema, "table": name}}


def write(target, number, schema="sales", name="t", **settings):
    """Write as a restarted sink. With `tables`, it stores no choice, like the earlier releases."""
    target.open(mode="cdc", **settings)
    target.write(event(number, schema, name), topic=f"shop.{schema}.{name.replace(' ', '_')}")


def ids(target, table):
    return [each for [each] in target.sql(f"table {table} order by 1")]


def test_new_slot_moves_no_topic(target):
    create(target, "t", "sales.t")
    write(target, 1)
    target.sql("insert into t values (9)")
    target.sql(SLOT)
    write(target, 2)
    assert (ids(target, "sales.t"), ids(target, "t")) == ([1, 2], [9])


@pytest.mark.parametrize(("name", "later"), [("t", "sales.t"), ("a b", "a_b")])
def test_new_table_moves_no_topic_but_a_new_setting_does(target, name, later):
    create(target, f'"{name}"')
    write(target, 1, name=name)
    create(target, later)
    target.sql(f"insert into {later} values (9)")
    write(target, 2, name=name)
    write(target, 3, name=name, table=later)
    assert (ids(target, f'"{name}"'), ids(target, later)) == ([1, 2], [3, 9])


def test_topic_follows_its_moved_table_but_no_namesake_until_a_reset(target):
    create(target, "t")
    write(target, 1)
    target.sql("alter table t set schema sales")
    write(target, 2)
    assert ids(target, "sales.t") == [1, 2]
    target.sql("drop table sales.t")
    create(target, "t")
    with pytest.raises(OutageError, match="does not exist"):
        write(target, 3)
    where = TopicPartition(TOPIC, 0)
    target.sink.reset(target.sink.positions([where]), {where: Position(0)})
    write(target, 1)
    assert ids(target, "t") == [1]


@pytest.mark.parametrize("tables", [{}, {TOPIC: "sales.t"}])
def test_tombstone_after_a_restart_reaches_the_same_table(target, tables):
    create(target, "t", "sales.t")
    write(target, 1, "public")
    write(target, 1, tables=tables)
    target.open(mode="cdc")
    target.write(None, keys=[{"id": 1}], topic=TOPIC)
    assert (ids(target, "sales.t"), ids(target, "t")) == ([], [1])


@pytest.mark.parametrize("is_dead_letter", [False, True])
def test_new_topic_that_has_only_skipped_records_is_still_new(target, is_dead_letter):
    create(target, "t", "sales.t")
    target.sql("insert into t values (9)")
    target.open(mode="cdc")
    if is_dead_letter:
        with pytest.raises(InvalidRecordError):
            write(target, "x")
    target.sink.reset({}, {TopicPartition(TOPIC, 0): Position(5)})
    write(target, 1)
    assert ids(target, "sales.t") == [1]


@pytest.mark.parametrize(
    ("table", "statements"),
    [
        ("public.t", []),
        ("sales.t", [SLOT]),
        ("sales.t", [SLOT, "drop table t"]),
        ("public.t", [SLOT, PUBLISH, "insert into sales.t values (1), (2)"]),  # it is the source
    ],
)
def test_upgrade_continues_in_the_table_with_rows(target, table, statements):
    create(target, "t", "sales.t")
    write(target, 1, tables={TOPIC: table})
    for each in statements:
        target.sql(each)
    write(target, 2)
    assert ids(target, table) == [1, 2]
    target.sql(f"truncate {table}")
    write(target, 3)
    assert ids(target, table) == [3]


def test_upgrade_with_a_copy_of_each_schema_asks_nothing(target):
    create(target, "t", "sales.t")
    write(target, 1, "public")
    write(target, 1, tables={TOPIC: "sales.t"})
    write(target, 2)
    write(target, 2, "public")
    assert ids(target, "t") == ids(target, "sales.t") == [1, 2]
    assert not target.sink.context.warnings


def test_upgrade_needs_no_new_grant_and_ignores_a_table_without_one(target):
    create(target, "t", "sales.t")
    write(target, 1, tables={TOPIC: "t"})
    target.sql("""create role router login; grant usage on schema public, sales to router;
        grant select, insert, update on t, streambus_offsets to router;
        insert into sales.t values (9)""")
    write(target, 2, url=target.url.replace("postgres@", "router@"))
    write(target, 3)
    assert ids(target, "t") == [1, 2, 3]


@pytest.mark.parametrize("statements", [["insert into t values (9)"], [SLOT, PUBLISH]])
def test_upgrade_asks_if_the_rows_do_not_tell(target, statements):
    create(target, "t", "sales.t")
    write(target, 1, tables={TOPIC: "sales.t"})
    for each in statements:
        target.sql(each)
    with pytest.raises(OutageError, match="is not stored"):
        write(target, 2)
    with pytest.raises(OutageError, match="is not stored"):
        target.sink.facts(TOPIC)
    target.sink.context.topics = (TOPIC,)
    [finding] = target.sink.check(target.batches(event(2), topic=TOPIC))
    write(target, 2, tables=tomllib.loads(re.search("`(.+?)`", finding.remedy)[1]))
    assert ids(target, "sales.t") == [1, 2]


def test_name_of_a_renamed_topic_selects_no_schema(target):
    create(target, "t", "sales.t")
    target.sql("insert into sales.t values (1)")
    target.open(mode="cdc")
    target.sink.reset({}, {TopicPartition(TOPIC, 0): Position(0)})
    target.write(event(1, "public"), event(2, "public"), topic=TOPIC)
    target.open(mode="cdc")
    target.write(None, keys=[{"id": 1}], topic=TOPIC)
    assert (ids(target, "sales.t"), ids(target, "t")) == ([1], [2])
