import pytest

from streambus_connect._postgres.exclusions import possible_names
from streambus_connect._postgres.shapes import Field
from tests.connect.postgres.driver import events, ids

PAY = "create table pay (id int primary key, old int, card text, note text)"
ROW = "insert into {} values (2, 'hush', 'seen')"
COPY = "create table {0} (like pay including all); insert into {0} table pay"
SWAP = "alter table pay rename card to x; alter table pay rename note to card;"
SWAP += " alter table pay rename x to note"
MIGRATIONS = {
    "column": ["alter table pay rename card to pan", ROW.format("pay")],
    "dropped column": [
        f"alter table pay rename card to pan; {ROW.format('pay')}; alter table pay drop pan"
    ],
    "swapped columns": [f"{SWAP}; {ROW.format('pay')}; {SWAP}"],
    "table": ["alter table pay rename to paid", ROW.format("paid")],
    "dropped table": [f"alter table pay rename to paid; {ROW.format('paid')}; drop table paid"],
    "schema": ["create schema past; alter table pay set schema past", ROW.format("past.pay")],
    "detach": ["alter table pay detach partition part", ROW.format("part")],
    "copy": [COPY.format("shadow"), ROW.format("shadow")],
    "dropped copy": [f"{COPY.format('shadow')}; {ROW.format('shadow')}; drop table shadow"],
}


@pytest.fixture
def shop(shop):
    shop.sql(
        f"{PAY} partition by range (id); alter table pay drop old",
        "create table part partition of pay default; insert into pay values (1, 'hush', 'seen')",
        "create table other (id int primary key)",
        "create publication everything for all tables with (publish_via_partition_root)",
    )
    shop.settings["tables"] = ("*",)
    return shop


@pytest.mark.parametrize("name", MIGRATIONS)
def test_column_stays_excluded(shop, name):
    records = shop.open(publication="everything", exclude_columns=("public.pay.card",)).drain()
    shop.sql(*MIGRATIONS[name])
    records += shop.open().drain()
    assert "hush" not in repr(records)
    assert 2 in ids(records)
    assert name == "swapped columns" or events(records)[-1]["after"]["note"] == "seen"


@pytest.mark.parametrize("name", ["table", "dropped table", "detach", "copy", "dropped copy"])
def test_table_stays_excluded(shop, name):
    shop.open(publication="everything", exclude_tables=("public.pay",)).drain()
    shop.sql(*MIGRATIONS[name], "insert into other values (7)")
    assert ids(shop.drain() + shop.open().drain()) == [7]


def test_exclusion_outlasts_a_swap_and_resets_until_the_column_is_named(shop):
    shop.open(exclude_columns=("public.pay.card",)).drain()
    shop.sql(COPY.format("new"), "alter table pay rename to former; alter table new rename to pay")
    records = shop.reset("snapshot", "public.pay").open().drain()
    records += shop.reset("latest").reset("snapshot").open().drain()
    assert ids(records) == [1] * 4
    assert "hush" not in repr(records)
    assert shop.states() == [("public.former", "withheld", "excluded")]
    assert 'columns = ["*", "public.former.card"]' in shop.context.tables[0].remedy
    [copied] = shop.open(columns=("*", "public.former.card")).drain()
    assert (copied.topic, b"hush" in copied.value) == ("shop.public.former", True)
    assert not shop.states()


def test_exclusion_outlasts_a_dump_and_restore(shop):
    shop.open(exclude_columns=("*.card",)).drain()
    shop.sql("alter table pay rename card to pan")
    shop.open().drain()
    shop.sql(COPY.format("new"), "drop table pay, other; alter table new rename to pay")
    shop.position["system"] = "1"
    [copied] = events(shop.reset("snapshot").open().drain())
    assert copied["after"] == {"id": 1, "note": "seen"}


def test_attached_table_brings_its_excluded_column_along(shop):
    shop.sql("create table staged (like pay including all)")
    shop.open(exclude_columns=("public.staged.card",)).drain()
    shop.sql(
        "alter table pay attach partition staged for values from (2) to (3)", ROW.format("pay")
    )
    assert [each["after"] for each in events(shop.drain())] == [{"id": 2, "note": "seen"}]


def test_copy_whose_key_is_the_excluded_column_is_paused(shop):
    shop.open(publication="everything", exclude_columns=("public.pay.card",)).drain()
    shop.sql("create table cards (card text primary key); insert into cards select card from pay")
    assert shop.drain() == []
    assert shop.states()[0] == ("public.cards", "paused", "check")


def test_unrelated_table_and_lifted_exclusion_are_published(shop):
    shop.open(exclude_columns=("public.pay.card",)).drain()
    shop.sql("create table deck (id int primary key, card text, suit text)")
    shop.sql("insert into deck values (1, 'ace')")
    assert events(shop.open().drain())[0]["after"]["card"] == "ace"
    assert events(shop.open(exclude_columns=()).drain())[0]["after"]["card"] == "hush"
    assert shop.position["lineage"] == {}


def test_backlog_of_a_table_that_gets_an_excluded_name_arrives(shop):
    shop.open(exclude_tables=("*_old",)).drain()
    shop.sql("insert into other values (7)", "alter table other rename to other_old")
    shop.sql("create table other (like other_old including all); insert into other values (8)")
    assert ids(shop.reset("snapshot", "public.other").open().drain()) == [7, 8]


@pytest.mark.parametrize(
    ("sent", "hidden"),
    [("id a card z", "card"), ("id pan z", "pan"), ("id a pan z", "a pan"), ("id z", "")],
)
def test_dropped_column_is_found_among_its_possible_places(sent, hidden):
    fields = [Field(1, "id"), Field(4, "z")]
    assert possible_names(3, {"card"}, sent.split(), fields) == set(hidden.split())
