"""ALTER TYPE does not make the server describe the tables that use the type again."""

import json

import pytest

from streambus_connect._postgres import reader
from tests.connect.lake.lakes import delta_rows
from tests.support.slices import full_only

TABLE = """
    create type mood as enum ('sad'); create domain feeling as mood; create domain moods as mood[];
    create type pair as (m mood);
    create table t (
        id int primary key, m mood, a mood[], d feeling, ad feeling[], da moods, p pair);
    insert into t (id, m) values (0, 'sad')
"""
VALUES = {"m": "'{}'", "a": "'{{sad,{}}}'", "d": "'{}'", "ad": "'{{NULL,{}}}'", "da": "'{{{}}}'"}


def allowed(record):
    """The labels that the schema lists, which must be the same for all enum columns."""
    columns = json.loads(record.value)["schema"]["fields"][1]["fields"]
    [labels] = {x.get("items", x)["parameters"]["allowed"] for x in columns if x["field"] in VALUES}
    return labels


@pytest.fixture
def moods(shop, monkeypatch):
    monkeypatch.setattr(reader, "RECONCILE_S", 3600)
    shop.sql(TABLE)
    shop.open(value_schemas=True).drain()
    shop.sql("update t set m = 'sad'")
    assert allowed(shop.take(1)[0]) == "sad"
    return shop


def test_first_record_with_a_new_label_lists_it(moods):
    labels = "sad"
    for column, value in VALUES.items():
        labels = f"{labels.removesuffix('sad')}new {column},sad"
        moods.sql(f"alter type mood add value 'new {column}' before 'sad'")
        moods.sql(f"update t set {column} = {value.format(f'new {column}')}")
        assert allowed(moods.take(1)[0]) == labels


def test_unused_label_is_listed_after_the_next_look_at_the_catalog(moods, monkeypatch):
    monkeypatch.setattr(reader, "RECONCILE_S", 0)
    moods.open()
    moods.sql("update t set m = 'sad'")
    assert allowed(moods.take(1)[0]) == "sad"
    moods.sql("alter type mood add value 'glad'", "update t set m = 'sad'")
    assert allowed(moods.take(1)[0]) == "sad,glad"


def test_changes_before_and_after_a_rename_list_their_labels(moods):
    moods.sql("update t set m = 'sad'", "alter type mood rename value 'sad' to 'blue'")
    moods.sql("alter type mood add value 'red'", "update t set m = 'red'")
    moods.sql("alter type mood rename value 'red' to 'rose'", "update t set m = 'blue'")
    records = moods.take(4)
    values = [json.loads(each.value)["payload"]["after"]["m"] for each in records]
    assert values == ["sad", "red", "blue", "blue"]  # the last one is from a new snapshot
    for value, record in zip(values, records, strict=True):
        column = json.loads(record.value)["schema"]["fields"][1]["fields"][1]
        assert value in column["parameters"]["allowed"].split(",")
    assert allowed(records[-1]) == "blue,rose"


def test_stream_and_snapshot_write_the_same_key(shop, monkeypatch):
    monkeypatch.setattr(reader, "RECONCILE_S", 3600)
    shop.sql("create type mood as enum ('sad'); create table t (m mood primary key)")
    shop.open(key_schemas=True).drain()
    shop.sql("insert into t values ('sad')")
    shop.take(1)
    shop.sql("alter type mood add value 'glad'", "insert into t values ('glad')")
    [streamed] = shop.take(1)
    assert streamed.key in [each.key for each in shop.reset("snapshot").open().drain()]


def test_composite_type_has_no_cached_attributes(moods):
    moods.sql("alter type pair add attribute n int", "alter type mood add value 'glad'")
    moods.sql("update t set p = ('glad', 1)")
    assert json.loads(moods.take(1)[0].value)["payload"]["after"]["p"] == "(glad,1)"


@pytest.mark.parametrize("value_schemas", [pytest.param(False, marks=full_only), True])
def test_sinks_get_new_and_renamed_labels_without_dead_letters(copies, monkeypatch, value_schemas):
    monkeypatch.setattr(reader, "RECONCILE_S", 3600)
    copies.settings["shop"]["value_schemas"] = value_schemas
    for each in ("copy", "lake"):
        copies.settings[each] |= {"follow_migrations": True, "dead_letters": "letters"}
    copies.sql(TABLE.replace(", p pair", ""))
    copies.start()
    lake = copies.pipeline.folder / "lake"

    def wait_for_copies():
        query = "select id, m::text, a::text[] from {} order by 1"
        wanted = copies.sql(query.format("t"))
        copy = copies.running["copy"]
        copy.wait(
            lambda: copy.status.dead_letters or copies.sql("select to_regclass('copy.t')")[0][0]
        )
        copy.wait(lambda: copy.status.dead_letters or copies.sql(query.format("copy.t")) == wanted)
        assert not copy.status.dead_letters

        def lake_rows():
            return sorted((x["id"], x["m"], x["a"]) for y in lake.glob("*") for x in delta_rows(y))

        copies.running["lake"].wait(lambda: lake_rows() == wanted)

    wait_for_copies()
    copies.sql("update t set a = '{sad}'")
    wait_for_copies()
    copies.sql("alter type mood add value 'glad'")
    copies.sql("insert into t values (1, 'glad', '{sad,glad}')")
    wait_for_copies()
    copies.sql("alter type mood rename value 'sad' to 'blue'")
    copies.sql("insert into t values (2, 'blue')")
    wait_for_copies()
