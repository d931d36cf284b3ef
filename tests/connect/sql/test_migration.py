"""What follow_migrations may change, with definitions that are given directly."""

import pytest

from streambus_client import TopicPartition
from streambus_connect._rows.definitions import ColumnType, SourceColumn, TableDefinition
from streambus_connect._rows.tables import MigrationError, TableId
from streambus_connect._sql.column_types import is_one_expression
from streambus_connect.errors import ConflictError

ID, V = SourceColumn(1, "id", ColumnType("int4")), SourceColumn(2, "v", ColumnType("numeric"))


def migrate(target, *columns, topic="t", is_replaced=False, key=("id",), **more):
    sink = target.sink
    sink.source_tables = {topic: TableId("shop", "public", "t")}
    sink.definitions = {topic: TableDefinition(1, columns, key, **more)}
    return sink.migrate(topic, sink.positions([TopicPartition(topic, 0)]), is_replaced=is_replaced)


def write(target, **row):
    target.write({"op": "c", "after": row}, keys=[{"id": row["id"]}])


@pytest.fixture(autouse=True)
def _followed(target):
    target.open(mode="cdc", follow_migrations=True)
    migrate(target, ID, V)
    write(target, id=1, v="0")
    write(target, id=1, v="1.5")


@pytest.mark.parametrize(
    "other",
    [
        "insert into t values (2, 2)",
        "delete from t; insert into t values (2, 1.5)",
        "alter table t add x int",
        "",
    ],
)
def test_only_the_sinks_own_data_is_dropped(target, other):
    target.sql(other)
    assert target.sink.facts("t").is_exclusive == (not other)
    migrate(target, ID)
    assert (1.5 in target.rows()[0]) == ("insert" in other)
    assert bool(migrate(target, ID, fate="dropped")) == bool(other)
    assert target.sql("select to_regclass('t') is not null") == [(bool(other),)]


@pytest.mark.parametrize("is_shared", [False, True])
def test_ownership_outlasts_changes_of_the_key(target, is_shared):
    write(target, id=2, v="2")
    target.sql("update t set id = 9 where id = 2" * is_shared)
    decimal_id = SourceColumn(1, "id", ColumnType("numeric", modifier=(5 << 16) + 2 + 4))
    row = {"id": 3, "v": "3"}
    for step in (
        lambda: migrate(target, decimal_id, V),  # 1 becomes 1.00
        lambda: write(target, **row),
        lambda: target.write({"op": "d", "before": row}, keys=[{"id": 3}]),
        lambda: migrate(target, decimal_id, V, key=()),
        lambda: write(target, id=1, v="7"),  # an older record still has the key
        lambda: target.write(*[{"op": "c", "after": row}] * 2),
        lambda: target.write({"op": "d", "before": row}),
        lambda: migrate(target, decimal_id, key=()),
    ):
        step()
        assert target.sink.facts("t").is_exclusive != is_shared


def test_conversion_loses_values_only_before_a_snapshot(target):
    whole = SourceColumn(2, "v", ColumnType("int4"))
    with pytest.raises(MigrationError, match="would change"):
        migrate(target, ID, whole)
    migrate(target, ID, whole, is_replaced=True)
    assert target.rows() == [(1, None)]


def test_sql_remedies_resolve_a_taken_name_and_a_missing_extension(target):
    target.sql("alter table t add x int default 7")
    added = SourceColumn(3, "x", ColumnType("citext", "extensions", extension="citext"))
    for problem in ("needs the name", "needs the type"):
        with pytest.raises(MigrationError, match=problem) as caught:
            migrate(target, ID, V, added)
        target.sql(caught.value.finding.remedy)
    migrate(target, ID, V, added)
    assert target.rows() == [(1, 1.5, 7, None)]


def test_column_that_the_source_had_briefly_overwrites_no_users_column(target):
    target.sql("alter table t add x int default 7")
    with pytest.raises(MigrationError, match="needs the name") as caught:
        migrate(target, ID, V, former=("x",))
    target.sql(caught.value.finding.remedy)
    migrate(target, ID, V, former=("x",))
    write(target, id=1, v="2", x=8)
    assert target.rows() == [(1, 2, 7)]


def test_records_that_are_newer_than_the_definition_wait(target):
    for row in ({"id": 2, "new": 1}, {"id": 2**40}):
        with pytest.raises(MigrationError):
            write(target, **row)
    with pytest.raises(MigrationError, match="lacks the key"):
        target.write({"op": "c", "after": {"id": 1}})
    migrate(target, ID, V, key=())
    target.write({"op": "c", "after": {"id": 1}})
    assert set(target.rows()) == {(1, 1.5), (1, None)}


def test_former_owner_second_topic_and_lost_table_are_refused(target):
    with pytest.raises(ConflictError):
        target.sink.migrate("t", {}, is_replaced=False)
    with pytest.raises(MigrationError, match="follows t"):
        migrate(target, ID, topic="other.t")
    target.sql("drop table t")
    with pytest.raises(MigrationError, match="lack earlier rows"):
        migrate(target, ID, V)


def test_ignored_field_appears_neither_by_a_rename_nor_without_values(target):
    target.open(mode="cdc", follow_migrations=True, exclude_fields=("card",))
    migrate(target, ID, V, SourceColumn(3, "card", V.type))
    renamed = SourceColumn(3, "pan", V.type)
    with pytest.raises(MigrationError, match="is now pan"):
        migrate(target, ID, V, renamed, is_replaced=True)
    target.open(mode="cdc", follow_migrations=True, exclude_fields=("card", "pan"))
    migrate(target, ID, V, renamed)
    write(target, id=1, v="1.5", pan="4")
    assert target.rows() == [(1, 1.5)]
    target.open(mode="cdc", follow_migrations=True)
    with pytest.raises(MigrationError, match="lack pan"):
        migrate(target, ID, V, renamed)
    migrate(target, ID, V, renamed, is_replaced=True)
    assert target.rows() == [(1, 1.5, None)]


def test_expression_stays_within_its_column():
    assert is_one_expression("""("a)" || 'it''s; (\\'::text)""")
    assert not any(map(is_one_expression, ["1), (2", "(1", "1 --", "$$", "E'\\''", "1; 2"]))
