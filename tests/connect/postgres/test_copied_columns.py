"""Unpublished values stay unpublished in a new column, and under a permitted name."""

import json

import pytest

from tests.connect.postgres.driver import events

EXCLUDED = {"exclude_columns": ("public.pay.card",)}
NAMED = EXCLUDED | {"columns": ("*", "public.pay.note")}
LISTED = {"columns": ("*.id", "public.pay.note", "*.pan")}
TABLE = {"exclude_tables": ("public.pay",)}
RENAME = "alter table pay drop note; alter table pay rename card to note; update pay set id = 2"
REPLACE = (
    "alter table pay add x text; update pay set x = {}; alter table pay drop note;"
    " alter table pay rename x to note; update pay set id = 2"
)
EXPORT = "create table export as select id, card pan from pay; alter table export add primary key "
SWAP = (
    "create table x as select id, {} as note from pay; alter table x add primary key (id);"
    " alter table pay rename to former; alter table x rename to pay"
)
OTHER = "alter table other add pan text; update other set pan = card from pay"
CONVERT = "alter table pay alter {} type text using {}; update pay set card = card"
CASES = {
    "conversion": (EXCLUDED, CONVERT.format("note", "left(card, 4)")),
    "conversion of a listed name": (LISTED, CONVERT.format("note", "card")),
    "short part": (EXCLUDED, "alter table pay add x text; update pay set x = left(card, 4)"),
    "rename to a listed name": (LISTED, RENAME),
    "rename to an exact name": (NAMED, RENAME),
    "backfill of a listed name": (LISTED, REPLACE.format("card")),
    "backfill of an exact name": (NAMED, REPLACE.format("card") + "; alter table pay drop card"),
    "other table": (EXCLUDED, OTHER),
    "move to another table": (EXCLUDED, f"{OTHER}; alter table pay drop card"),
    "new table": (EXCLUDED, EXPORT + "(id)"),
    "move to a new table": (EXCLUDED, EXPORT + "(id); drop table pay"),
    "part of an excluded table": (TABLE, EXPORT + "(id)"),
    "new key": (EXCLUDED, EXPORT + "(pan)"),
}


@pytest.fixture
def shop(shop):
    shop.sql(
        "create table pay (id int primary key, card text, note text);"
        " insert into pay values (1, 'hush-4111-1111', 'an ordinary note');"
        " create table other (id int primary key); insert into other values (1)"
    )
    return shop


@pytest.mark.parametrize("name", CASES)
def test_column_is_withheld_until_its_remedy_is_followed(shop, name):
    settings, migration = CASES[name]
    shop.open(**settings).drain()
    shop.sql(migration)
    assert "hush" not in repr(shop.open().drain() + shop.open().drain())
    [state] = (each for each in shop.context.tables if each.phase == "withheld")
    columns = tuple(json.loads(state.remedy.partition("columns = ")[2]))
    assert "hush" in repr(shop.open(columns=columns).drain())
    assert not shop.states()


@pytest.mark.parametrize("column", ["note", "id"])
def test_conversion_is_noticed_before_the_next_change(shop, column):
    shop.open(**EXCLUDED).drain()
    shop.sql(CONVERT.format(column, "card"))
    assert "hush" not in repr(shop.drain() + shop.open().drain())
    assert any(each.is_error and f"pay.{column}" in each.remedy for each in shop.context.tables)


def test_ordinary_rewrites_withhold_nothing(shop):
    shop.sql("alter table pay add kind text default 'ordinary', add n int")
    shop.open(**EXCLUDED).drain()
    for each in ("alter note type varchar", "alter id type bigint, alter n type numeric"):
        shop.sql(f"alter table pay {each}; update pay set n = 1")
        assert list(events(shop.open().drain())[-1]["after"]) == ["id", "note", "kind", "n"]
    assert not shop.states()


def test_write_that_repeats_an_excluded_value_is_reported(shop):
    shop.open(**EXCLUDED).drain()
    shop.sql("update pay set note = card")
    shop.drain()
    assert shop.has_warned("public.pay.note has published a value of the unpublished column card")
    assert not shop.has_warned("hush")


def test_copy_that_was_dropped_in_the_backlog_is_omitted(shop):
    shop.open(**EXCLUDED).drain()
    shop.sql(f"{OTHER}; alter table other drop pan")
    assert [each["after"] for each in events(shop.drain())] == [{"id": 1}]


@pytest.mark.parametrize("column", ["card", "note"])
def test_swapped_table_publishes_only_what_was_published(shop, column):
    shop.open(**LISTED).drain()
    for each in SWAP.format(column).split(";"):
        shop.sql(each)
        shop.open().drain()
    [copied] = events(shop.reset("snapshot", "public.pay").open().drain())
    assert copied["after"].get("note") == {"note": "an ordinary note"}.get(column)


@pytest.mark.parametrize("settings", [NAMED, LISTED])
def test_copies_of_published_values_are_published(shop, settings):
    shop.open(**settings).drain()
    shop.sql(REPLACE.format("note"), OTHER.replace("card", "note"))
    rows = [each["after"] for each in events(shop.open().drain())]
    assert {"id": 1, "pan": "an ordinary note"} in rows
    assert (rows[-1], shop.states()) == ({"id": 2, "note": "an ordinary note"}, [])


def test_allow_list_publishes_a_new_entry_and_a_column_that_gets_its_name_back(shop):
    shop.open(**LISTED).drain()
    for each in ("note to x", "x to note"):
        shop.sql(f"alter table pay rename {each}")
        shop.open().drain()
    [copied] = events(shop.open(columns=(*LISTED["columns"], "*.card")).drain())
    assert list(copied["after"]) == ["id", "card", "note"]


def test_table_that_was_prepared_under_another_name_keeps_its_unlisted_column(shop):
    shop.open(tables=("public.pay",), **LISTED).drain()
    shop.sql("create table x (like pay including all); insert into x table pay")
    shop.open().drain()
    shop.sql("drop table pay; alter table x rename to pay")
    assert "ordinary" in repr(shop.reset("snapshot").open().drain())
    shop.sql(RENAME)
    assert "hush" not in repr(shop.open().drain())


def test_tenant_that_is_added_while_another_is_dropped_is_published(shop):
    shop.open(exclude_columns=("*.card",)).drain()
    shop.sql("create table next (like pay including all); drop table pay")
    shop.sql("insert into next values (1, 'hush', 'another note')")
    assert events(shop.open().drain())[0]["after"] == {"id": 1, "note": "another note"}
