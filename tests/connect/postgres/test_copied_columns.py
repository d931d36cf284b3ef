"""With guess_copies, unpublished values stay so in a new column, and under a permitted name."""

import json

import pytest

from streambus_connect._postgres.guesses import repeats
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
UPDATE = "update pay set note = card"
CASES = {
    "update": (EXCLUDED, UPDATE),
    "update of a listed name": (LISTED, UPDATE),
    "update with the whole row": (EXCLUDED, "update pay set note = to_json(pay)"),
    "update before a drop": (EXCLUDED, f"{UPDATE}; alter table pay drop card"),
    "update before a rename": (EXCLUDED, f"{UPDATE}; alter table pay rename note to memo"),
    "update after a rename": (
        EXCLUDED,
        "alter table pay rename card to x; update pay set note = x; alter table pay drop x",
    ),
    "move": (EXCLUDED, f"alter table pay replica identity full; {UPDATE}, card = null"),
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
JOINED = "alter table other add {0} text; update other set {0} = {1} from pay where pay.id = pay"
FRAGMENTS = {
    "foreign key": (JOINED.format("x", "'****' || right(card, 4)"), "****5551"),
    "reformatted": (JOINED.format("x", "upper(replace(card, '-', ''))"), "HUSH41115551"),
    "short value": (JOINED.format("x", "pin"), "71"),
    "same key": (EXPORT.replace("card", "right(card, 4)") + "(id)", "5551"),
    "reused name": (REPLACE.format("right(card, 4)").replace("= 2", "= id"), "5551"),
    "converted name": (CONVERT.format("note", "right(card, 4)"), "5551"),
    "converted number": ("alter table pay alter n type bigint using pin", 71),
}
WITHHELD = ("public.pay", "withheld", "unpublished")


def values(records):
    return {value for each in events(records) for value in each["after"].values()}


@pytest.fixture
def shop(shop):
    shop.sql(
        "create table pay (id int primary key, card text, note text);"
        " insert into pay values (1, 'hush-4111-1111', 'an ordinary note');"
        " create table other (id int primary key); insert into other values (1)"
    )
    shop.settings["guess_copies"] = True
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


def test_stored_rows_and_changes_are_compared_alike(shop):
    texts = [x * n + end for x in "aAé%" for n in (0, 4, 5, 11, 12, 13) for end in ("", " ")]
    each = f"unnest(array{texts})"
    found = shop.sql(f"select x, y from {each} x, {each} y where {repeats._repeats_sql('x', 'y')}")
    assert set(found) == {(x, y) for x in texts for y in texts if repeats._repeats(x, y)}


def test_ordinary_rewrites_withhold_nothing(shop):
    shop.sql("alter table pay add kind text default 'ordinary', add n int")
    shop.open(**EXCLUDED).drain()
    for each in ("alter note type varchar", "alter id type bigint, alter n type numeric"):
        shop.sql(f"alter table pay {each}; update pay set n = 1")
        assert list(events(shop.open().drain())[-1]["after"]) == ["id", "note", "kind", "n"]
    assert not shop.states()


def test_update_that_a_gap_has_skipped_is_withheld_from_the_snapshot(shop):
    shop.open(**EXCLUDED).drain()
    shop.sql(UPDATE)
    [copied] = events(shop.reset("latest").reset("snapshot", "public.pay").open().drain())
    assert (copied["after"], shop.states()) == ({"id": 1}, [WITHHELD])


def test_update_of_a_table_that_began_empty_is_withheld_also_from_its_key(shop):
    shop.sql("delete from pay; alter table pay alter id type text")
    shop.open(**EXCLUDED).drain()
    shop.sql("insert into pay values (1, 'hush-4111-1111')", "update pay set id = card")
    assert "hush" not in repr(shop.drain() + shop.open().drain())
    assert ("public.pay", "paused", "excluded_key") in shop.states()


@pytest.mark.parametrize("origin", ["upgrade", "insert", "unread row", "settings"])
def test_column_that_the_application_keeps_equal_stays_published(shop, monkeypatch, origin):
    monkeypatch.setattr(repeats, "_COMPARISONS_MAX", 100)
    shop.sql("insert into pay select n, 'hush-' || n from generate_series(2, 200) n")
    twice = "insert into pay values (0, 'hush-twice', 'hush-twice')"
    shop.sql({"unread row": twice, "insert": "select"}.get(origin, UPDATE))
    shop.open(exclude_columns=("*.card", *["*.note"] * (origin == "settings"))).drain()
    if origin == "upgrade":
        shop.forget_extension()
    shop.open(**EXCLUDED).drain()
    shop.sql(twice if origin == "insert" else "select", f"{UPDATE} where id > 0")
    assert events(shop.drain())[-1]["after"] == {"id": 200, "note": "hush-200"}
    assert not shop.states()
    assert shop.has_warned("public.pay.note has published a value of the unpublished column card")
    assert not shop.has_warned("hush")


@pytest.mark.parametrize(
    ("update", "is_withheld"),
    [
        ("card = note where id = 2", False),
        ("card = 'deleted', note = 'deleted' where id < 10", False),
        ("note = card where id <= 10", True),
        ("note = card; update pay set card = md5(card)", True),
        ("note = card; update pay set note = null", True),
    ],
)
def test_only_a_copy_in_many_rows_withholds_a_published_column(shop, update, is_withheld):
    shop.sql("insert into pay select n, 'hush-' || n, 'note-' || n from generate_series(2, 99) n")
    shop.open(**EXCLUDED).drain()
    shop.sql(f"update pay set {update}")
    assert {"note" in each["after"] for each in events(shop.drain())} == {not is_withheld}
    assert shop.states() == [WITHHELD] * is_withheld


def test_key_that_an_update_copies_into_an_excluded_column_stays_published(shop):
    shop.sql("alter table pay alter id type text using 'customer-1'")
    shop.open(**EXCLUDED).drain()
    shop.sql("update pay set card = id")
    assert ("customer-1" in values(shop.drain()), shop.states()) == (True, [])
    copied = shop.reset("snapshot", "public.pay").open().drain()
    assert ("customer-1" in values(copied), shop.states()) == (True, [])


@pytest.fixture
def cards(shop):
    shop.sql(
        "alter table pay add pin int, add n int; delete from pay; delete from other;"
        " insert into pay select n, 'hush-4111-555' || n, 'note', 70 + n, 0"
        " from generate_series(1, 5) n;"
        " alter table other add pay int references pay; insert into other select -id, id from pay"
    )
    shop.settings["exclude_columns"] = ("*.card", "*.pin")
    return shop


@pytest.mark.parametrize("name", FRAGMENTS)
def test_fragment_is_withheld_until_its_remedy_is_followed(cards, name):
    migration, value = FRAGMENTS[name]
    cards.open(columns=NAMED["columns"]).drain()
    cards.sql(migration)
    assert value not in values(cards.drain() + cards.open().drain())
    [state] = (each for each in cards.context.tables if each.phase == "withheld")
    columns = tuple(json.loads(state.remedy.partition("columns = ")[2]))
    assert (value in values(cards.open(columns=columns).drain()), cards.states()) == (True, [])


def test_intended_fragments_and_unrelated_values_are_published(cards):
    cards.sql("update pay set n = right(card, 4)::int")
    cards.open(tables=("*",), columns=("*", "public.other.named")).drain()
    tenant = "create schema b; create table b.pay (like pay including all)"
    for migration, value in [
        ("alter table pay alter n type bigint", 5551),
        (f"{tenant}; insert into b.pay table pay", 5551),
        (JOINED.format("named", "right(card, 6)"), "1-5551"),
        (JOINED.format("public", "n"), "5551"),
        (JOINED.format("unrelated", "5556 - pay.id"), "5551"),
    ]:
        cards.sql(migration)
        assert (value in values(cards.open().drain()), cards.states()) == (True, []), migration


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
