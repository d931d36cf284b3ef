import pytest

from streambus_connect._postgres import reader, slot
from streambus_connect._postgres.pgoutput import format_lsn
from streambus_connect.errors import FatalError, GapError
from tests.connect.postgres.driver import TABLE, ids
from tests.support.waiting import wait_until

BOX = "create table {} (id {} primary key, aggregatetype text, aggregateid text, payload text)"
DROP = "drop publication streambus_shop"


def emit(first, last=None, table="box"):
    rows = f"select 'order', 'k', n from generate_series({first}, {last or first}) n"
    return f"insert into {table} (aggregatetype, aggregateid, payload) {rows}"


def numbers(records):
    return [int(each.value) for each in records if each.topic == "outbox.event.order"]


@pytest.fixture
def shop(shop, monkeypatch):
    monkeypatch.setattr(reader, "RECONCILE_S", 0)
    shop.sql(BOX.format("box", "serial"), emit(0))
    assert shop.open(outbox="public.box*").drain() == []
    return shop


@pytest.mark.parametrize("kind", ["serial", "uuid default gen_random_uuid()"])
def test_new_outbox_delivers_each_event_once_and_in_order(shop, kind):
    shop.sql(BOX.format("box2", kind), emit(1, 6, "box2"))
    with shop.connect() as slow:
        slow.execute("select pg_current_xact_id()")  # delays the copy
        records = shop.read()
        shop.sql(emit(7, 8, "box2"), "delete from box2 where payload = '7'")
        records += shop.read()
    records += shop.take(3)
    shop.sql(emit(9, 9, "box2"))
    records += shop.open().drain()
    shop.sql("alter table box2 rename to box3", emit(10, 10, "box3"))
    assert numbers(records + shop.drain()) == list(range(1, 11))


@pytest.mark.parametrize("has_restarts", [False, True])
def test_outbox_whose_copy_fails_delays_only_its_own_events(shop, monkeypatch, has_restarts):
    fixed = dict.fromkeys(range(14, 30), 99 * has_restarts)
    monkeypatch.setattr(slot, "FIXED_MINOR_VERSIONS", fixed)
    role = f"tenant_{has_restarts:d}"
    shop.sql(f"create role {role} login replication", BOX.format("box2", "serial"))
    shop.sql(emit(1, 2, "box2"), TABLE, f"grant select on box2, t to {role}")
    shop.sql("insert into t values (1); alter publication streambus_shop add table box2, t")
    with shop.connect() as slow:  # delays the copy until the grant is gone
        slow.execute(f"revoke select on box2 from {role}")
        assert shop.open(url=shop.url.replace("postgres@", f"{role}@")).read() == []
    shop.sql(f"{emit(101)}; {emit(3, 5, 'box2')}", "delete from box2 where payload = '4'")
    records = shop.drain()
    assert (len(records), numbers(records)) == (2, [101])
    assert shop.states() == [("public.box2", "paused", "copy")]
    remedy = shop.context.tables[0].remedy
    shop.sql(f"{emit(6, 6, 'box2')}; {emit(102)}; {emit(7, 7, 'box2')}")
    assert numbers(shop.take(1)) == [102]
    shop.sql(remedy)
    records = shop.open().take(1) + shop.open().take(3) + shop.open().drain()
    assert (numbers(records), shop.states()) == (list(range(1, 8)), [])


@pytest.mark.parametrize("is_backlog", [False, True], ids=["stream", "backlog"])
def test_restart_delivers_the_events_that_the_former_stream_has_hidden(shop, line, is_backlog):
    """The proxy gives the first stream another publication, to hide a table as 16.8 can."""
    shop.sql(TABLE, "create publication streambus_part for table t")
    shop.drain()
    shop.stop()
    start = shop.position["lsn"]
    marker = "select (pg_logical_emit_message(true, '', '') - '0/0')::int8"
    [[restart]], [[oid]] = shop.sql(marker), shop.sql("select 'box'::regclass::oid")
    shop.sql(emit(1), "insert into t values (1)", emit(2))
    place = {"lsn": start, "changes": 0, "restarts": [[restart, restart]]}
    if is_backlog:
        [[end]] = shop.sql(marker)
        place = {"lsn": end, "last_commit": [end, 0], "backlogs": [place | {"oid": oid}]}
    shop.position |= place
    first = f"LOGICAL {format_lsn(start)} ".encode()
    line.edits = lambda data: data.replace(b"shop\"')", b"part\"')") if first in data else data
    assert numbers(shop.open().drain()) == [1, 2]


def test_restored_position_whose_backlog_has_left_the_slot_can_be_reset(shop):
    shop.sql(BOX.format("box2", "serial"))
    with shop.connect() as slow:
        slow.execute("select pg_current_xact_id()")  # delays the copy
        shop.read()
        shop.sql(emit(1, 1, "box2"), emit(2, 2, "box2"), emit(101))
        assert numbers(shop.take(1)) == [101]
    backup = shop.position
    assert numbers(shop.take(2)) == [1, 2]
    is_past = f"select confirmed_flush_lsn - '0/0' > {backup['backlogs'][0]['lsn']}"
    wait_until(
        lambda: (True,) in shop.sql(f"{is_past} from pg_replication_slots where not temporary")
    )
    shop.stop()
    shop.position = backup
    with pytest.raises(GapError):
        shop.open().drain()
    assert {1, 2} <= set(numbers(shop.reset("snapshot").open().drain()))


def test_hidden_events_of_a_new_outbox_are_no_restore(shop, monkeypatch):
    """The position passes the events without reading them, as it can on 16.8."""
    monkeypatch.setattr(slot, "FIXED_MINOR_VERSIONS", dict.fromkeys(range(99), 99))
    shop.sql(BOX.format("box2", "serial"), emit(1, 1, "box2"))
    with shop.connect() as slow:
        slow.execute("select pg_current_xact_id()")  # delays the copy
        shop.read()
        shop.stop()
    shop.sql(emit(2, 3, "box2"), "delete from box2 where payload = '2'")
    [[end]] = shop.sql("select pg_current_wal_flush_lsn() - '0/0'")
    shop.position["lsn"] = int(end)
    assert (numbers(shop.open().drain()), shop.states()) == ([1, 2, 3], [])


def test_emptied_or_altered_outbox_is_not_stale(shop):
    shop.sql(emit(1), "truncate box", "alter table box add n int default 1", emit(2))
    assert (numbers(shop.drain() + shop.drain()), shop.states()) == ([1, 2], [])


def test_new_outbox_does_not_restart_another_tables_copy(shop):
    shop.sql(TABLE, "insert into t values (1), (2), (3)")
    shop.take(2)
    shop.sql(BOX.format("box2", "serial"), emit(1, 1, "box2"))
    event, *rows = shop.open().drain()
    assert (numbers([event]), ids(rows)) == ([1], [3])


@pytest.mark.parametrize("action", ["snapshot", "accept-gap"])
def test_reset_of_a_restored_position_keeps_the_slots_events(shop, action):
    restored = shop.position
    shop.sql(emit(1))
    shop.drain()
    shop.stop()
    shop.sql(emit(2, 3))
    shop.position = restored
    with pytest.raises(GapError, match="ahead of"):
        shop.open()
    assert numbers(shop.reset(action).open().drain()) == [2, 3]
    assert numbers(shop.reset("snapshot").open().drain()) == []
    assert numbers(shop.reset("snapshot", "public.box").open().drain()) == [0, 1, 2, 3]


def test_source_without_a_position_can_continue_at_its_slot(shop):
    shop.stop()
    shop.sql(emit(1))
    shop.position = None
    with pytest.raises(FatalError, match="--accept-gap"):
        shop.open()
    assert numbers(shop.reset("accept-gap").open().drain()) == [1]


@pytest.mark.parametrize("is_replaced", [False, True])
def test_reset_skips_only_the_events_that_lack_their_publication(shop, is_replaced):
    shop.sql(emit(1, 2))
    records = shop.take(1)
    shop.stop()
    shop.sql(emit(3), DROP, emit(-1))
    if is_replaced:
        shop.sql("create publication streambus_shop for table box", emit(4))
    shop.reset("snapshot").sql(emit(5 if is_replaced else 4, 5))
    records += shop.open().take(2, confirm=False)
    assert numbers(records + shop.open().drain()) == [1, 2, 3, 4, 5]
