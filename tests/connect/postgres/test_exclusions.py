import pytest

from streambus_connect._postgres.exclusions import possible_names
from streambus_connect._postgres.shapes import Field
from tests.connect.postgres.driver import events, ids

PAY = "create table pay (id int primary key, old int, card text, note text)"
ROW = "insert into {} values (2, 'hush', 'seen')"
COPY = "create table {0} (like pay including all); insert into {0} table pay"
SWAP = "alter table pay rename card to x; alter table pay rename note to card;"
SWAP += " alter table pay rename x to note"
BACKFILL = f"{ROW.format('pay')}; alter table pay add pan text; update pay set pan = card"
REKEY = "alter table pay drop constraint pay_pkey, add primary key ({})"
ATTACH = "alter table pay attach partition vault for values from (5) to (9)"
MIGRATIONS = {
    "column": ["alter table pay rename card to pan", ROW.format("pay")],
    "dropped column": [
        f"alter table pay rename card to pan; {ROW.format('pay')}; alter table pay drop pan"
    ],
    "swapped columns": [f"{SWAP}; {ROW.format('pay')}; {SWAP}"],
    "backfill": [f"{BACKFILL}; alter table pay drop card; alter table pay rename pan to card"],
    "unfinished backfill": [BACKFILL],
    "abandoned backfill": [f"{BACKFILL}; alter table pay drop pan"],
    "copy with another column name": [
        f"{COPY.format('shadow')}; alter table shadow rename card to pan",
        ROW.format("shadow"),
    ],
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
    shop.settings["guess_copies"] = name == "copy with another column name"
    records = shop.open(publication="everything", exclude_columns=("public.pay.card",)).drain()
    shop.sql(*MIGRATIONS[name])
    records += shop.open().drain()
    assert "hush" not in repr(records)
    assert 2 in ids(records)
    assert name == "swapped columns" or events(records)[-1]["after"]["note"] == "seen"


@pytest.mark.parametrize("name", ["table", "dropped table", "detach", "copy", "dropped copy"])
def test_table_stays_excluded(shop, name):
    shop.settings["guess_copies"] = "copy" in name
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


def test_reset_accepts_an_exclusion_that_has_followed_a_rename(shop):
    shop.open(exclude_columns=("public.pay.card",)).drain()
    shop.sql("alter table pay rename card to pan")
    [copied] = events(shop.reset("snapshot").open().drain())
    assert copied["after"] == {"id": 1, "note": "seen"}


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
    assert shop.states()[0] == ("public.cards", "paused", "excluded_key")


@pytest.mark.parametrize("setting", ["exclude_columns", "columns"])
def test_column_that_joins_the_key_pauses_its_table_until_that_is_permitted(shop, setting):
    patterns = {"exclude_columns": ("*.card",), "columns": ("*.id", "*.note")}
    shop.open(**{setting: patterns[setting]}).drain()
    shop.sql(REKEY.format("id, card"), ROW.format("pay"), "insert into other values (7)")
    assert ids(shop.drain() + shop.reset("snapshot", "public.pay").open().drain()) == [7]
    assert shop.states() == [("public.pay", "paused", "excluded_key")]
    assert 'key_columns = ["public.pay.card"]' in shop.context.tables[0].remedy
    assert ids(shop.open(key_columns=("public.pay.card",)).drain()) == [1, 2]


def test_key_keeps_a_column_that_it_had_before_the_exclusion(shop):
    shop.open(exclude_columns=("public.other.id",)).drain()
    shop.sql("insert into other values (7)", ROW.format("pay"))
    records = shop.open(exclude_columns=("*.id",)).drain()
    assert ([each.key for each in records], shop.states()) == ([b'{"id":7}', b'{"id":2}'], [])


@pytest.mark.parametrize(
    "migration",
    [
        [REKEY.format("id, card"), ROW.format("pay"), REKEY.format("id")],
        [
            ATTACH,
            "insert into pay values (6, '', 'hush')",
            "alter table pay detach partition vault",
        ],
    ],
    ids=["key", "partition"],
)
def test_migration_that_was_undone_in_the_backlog_reveals_nothing(shop, migration):
    shop.sql("create table vault (like pay including all)")
    shop.open(exclude_columns=("*.card",), exclude_tables=("*.vault",)).drain()
    shop.stop()
    shop.sql(*migration)
    assert shop.open().drain() + shop.open().drain() == []
    assert shop.states() == [("public.pay", "stale", "omitted")]


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("select", "select"),
        ("select", "drop table staged"),
        ("select", "alter table staged rename card to number"),
        ("alter table pay add pin text; alter table staged add pin text default 'hush'", "select"),
    ],
    ids=["detached", "dropped", "renamed", "added"],
)
@pytest.mark.parametrize("restarts", [False, True])
def test_root_hides_the_column_of_a_table_that_was_attached_in_the_backlog(
    shop, before, after, restarts
):
    shop.sql("create table staged (like pay including all)")
    shop.open(exclude_columns=("public.staged.card", "*.staged.pin")).drain()
    shop.sql(
        before,
        "alter table pay attach partition staged for values from (2) to (3)",
        ROW.format("pay"),
        "alter table pay detach partition staged",
        after,
    )
    records = (shop.open() if restarts else shop).drain() + shop.drain()
    assert "shop.public.pay" in {each.topic for each in records}
    assert all(each["after"] == {"id": 2, "note": "seen"} for each in events(records))
    assert ("public.pay", "withheld", "excluded") in shop.states()


@pytest.mark.parametrize("excluded", ["archive.*.card", "archive.*.*", "public.people.card"])
def test_root_keeps_a_column_that_its_partition_hides_only_after_the_detach(shop, excluded):
    shop.sql("create schema archive; create table people (id int primary key, card text)")
    shop.open(exclude_columns=(excluded,)).drain()
    shop.stop()
    shop.sql(
        "create table brief partition of pay for values from (2) to (3)",
        ROW.format("pay"),
        "alter table pay detach partition brief",
        "alter table brief set schema archive" if "archive" in excluded else "select",
    )
    records = shop.open().drain() + shop.drain()
    [row] = (each["after"] for each in events(x for x in records if x.topic == "shop.public.pay"))
    assert row.keys() == {"id", "note", "card"}
    assert "public.pay" not in {table for table, *_ in shop.states()}


@pytest.mark.parametrize("moment", ["streaming", "copying", "upgrading"])
def test_excluded_table_that_is_attached_pauses_its_root(shop, moment):
    shop.sql("create table vault (like pay including all); insert into vault values (5, 'top')")
    shop.sql("insert into other values (0)")
    shop.open(exclude_tables=("public.vault",)).take(1)
    records = [] if moment == "copying" else shop.drain()
    shop.sql(ATTACH, "insert into vault values (6, 'top')", "insert into other values (7)")
    if moment == "upgrading":
        shop.forget_extension()
        shop.open()
    records += shop.drain()
    records += shop.reset("snapshot", "public.pay").open().drain()
    assert set(ids(records)) - {1} == {7}
    assert shop.states() == [("public.pay", "paused", "excluded_partition")]
    assert ids(shop.open(tables=("*", "public.vault")).drain()) == [1, 5, 6]


def test_partition_with_an_excluded_name_still_belongs_to_its_root(shop):
    shop.open(exclude_tables=("public.part*",)).drain()
    shop.sql("create table part2 partition of pay for values from (2) to (3)", ROW.format("pay"))
    assert (ids(shop.drain() + shop.open().drain()), shop.states()) == ([2], [])


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("staged", {"exclude_columns": ("public.pay.card",)}),
        ("pay_v2", {"exclude_tables": ("public.pay",)}),
    ],
)
def test_older_table_that_is_filled_for_a_swap_reveals_nothing(shop, name, settings):
    shop.sql(f"create table {name} (like pay including all)")
    shop.open(**settings, guess_copies=True).drain()
    shop.sql(f"insert into {name} table pay")
    assert "hush" not in repr(shop.drain())
    assert shop.states() == [(f"public.{name}", "withheld", "excluded")]


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("column", {"exclude_columns": ("public.pay.card",)}),
        ("column", {"exclude_columns": ("*.card",)}),
        ("table", {"exclude_columns": ("public.pay.card",)}),
        ("table", {"exclude_tables": ("public.pay",)}),
        ("detach", {"exclude_tables": ("public.pay",)}),
    ],
)
def test_migration_before_the_first_start_after_an_upgrade_reveals_nothing(shop, name, settings):
    shop.open(**settings, guess_copies=True).drain()
    shop.forget_extension()
    shop.sql(*MIGRATIONS[name], "insert into other values (7)")
    records = shop.open().drain()
    assert 7 in ids(records)
    assert "hush" not in repr(records)


def test_new_column_beside_an_excluded_one_is_published_on_request(shop):
    shop.open(exclude_columns=("*.card",), withhold_new_columns=False).drain()
    shop.sql("alter table pay add n int; update pay set n = 3")
    assert events(shop.drain())[0]["after"] == {"id": 1, "note": "seen", "n": 3}


def test_unrelated_table_and_lifted_exclusion_are_published(shop):
    shop.sql("create table deck (id int primary key, card text, suit text)")
    shop.open(exclude_columns=("public.pay.card",)).drain()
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
