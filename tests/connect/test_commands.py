"""``check``, ``status`` and ``reset``."""

import json
import time
from types import SimpleNamespace

import pytest

from streambus_connect._failure_points import intercepted
from streambus_connect._runtime.checkpoints import stored_position
from tests.broker.matrices import diagonal
from tests.connect.commands import FAULTY, connect, paste, rows
from tests.connect.events import SINK, SOURCE, Events, numbers
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

DISCARDING = "tests.connect.faulty_plugins:DiscardingSink"


@pytest.fixture
def events(pipeline):
    return Events(pipeline.folder)


@pytest.fixture
def sink(pipeline, events):
    """Two partitions with three records each, ten minutes apart."""
    pipeline.admin.create_topic("t", partitions=2)
    for at, value in enumerate(numbers(6)):
        time_ms = int(time.time() - 1800 + at % 3 * 600) * 1000
        pipeline.producer.send("t", value, partition=at // 3, timestamp_ms=time_ms)
    return pipeline.sink(type=SINK, path=events.path, topics=["t"])


def copy(pipeline, file, count):
    running = pipeline.start(file)
    running.wait_for_records(count)
    running.stop()


def test_check_reports_all_problems_and_changes_nothing(pipeline, events):
    file = pipeline.file(
        "all",
        sources={
            "bad": {"type": SOURCE, "path": "x", "colour": 1, "partitions": 0},
            "in": {"type": FAULTY, "path": events.path, "replication_factor": 3},
        },
        sinks={"out": {"type": SINK, "path": events.path, "topics": ["t"], "dead_letters": "d"}},
    )
    found = rows(pipeline, "check", file, code=2)
    expected = ["bad.colour", "bad.partitions", "replica", "at None", "no topic matches t"]
    assert all(text in each["problem"] for text, each in zip(expected, found, strict=True)), found
    assert not pipeline.admin.list_topics()
    assert not pipeline.admin.list_groups()
    paste(found[-1]["remedy"])
    assert connect(pipeline, "check", file, "out") == "out: ok\n"


def test_check_leaves_a_topic_to_the_source_that_creates_it(pipeline, events):
    file = pipeline.file(
        "all",
        sinks={"out": {"type": DISCARDING, "topics": ["events", "ev*"]}},
        sources={"in": {"type": FAULTY, "path": events.path}},
    )
    assert "no topic" not in connect(pipeline, "check", file)
    assert "topic create events" in connect(pipeline, "check", file, "out")


def test_check_tests_the_plugin_without_brokers(pipeline, events):
    file = pipeline.source(type=FAULTY, path=events.path)
    nowhere = SimpleNamespace(address=f"127.0.0.1:{free_ports(1)[0]}")
    brokers, plugin = rows(nowhere, "check", file, "--timeout", 0.1, code=8)
    assert nowhere.address in brokers["problem"]
    assert plugin["problem"] == "at None"
    connect(nowhere, "status", file, "--timeout", 0.1, code=3)


@pytest.mark.parametrize("exactly_once", [True, False])
def test_check_names_a_working_reset_for_each_gap(pipeline, sink, exactly_once):
    sink = sink if exactly_once else pipeline.sink(type=DISCARDING, topics=["t"])
    copy(pipeline, sink, 6)
    pipeline.admin.delete_topic("t")
    pipeline.admin.create_topic("t", partitions=2)
    first, second = rows(pipeline, "check", sink, code=8)
    paste(first["problem"], "--yes")
    assert rows(pipeline, "check", sink, code=8) == [second]
    paste(second["problem"], "--yes")
    assert rows(pipeline, "check", sink) == []


def test_sinks_wait_for_a_missing_topic_without_an_error(pipeline, sink, events):
    """The client reports a missing topic after about three seconds, which is before the flush."""
    topics = ["t", "late", "never*"]
    table = pipeline.start(pipeline.sink(type=SINK, path=events.path, topics=topics, flush_ms=5000))
    hook = pipeline.start(pipeline.sink(name="hook", type=DISCARDING, topics=topics))
    table.wait(lambda: table.status.records == 6 or table.status.error)
    pipeline.produce("late", numbers(1))
    hook.wait_for_records(7)
    assert (table.status.error, hook.status.error) == (None, None)


def test_status_measures_connectors_that_never_ran(pipeline, sink, events):
    junk = [b"\xff", b"[]", None, b'{"name": "out"}']
    pipeline.produce("_connect.status", junk, numbers(4))
    assert [(x["state"], x["lag"]) for x in rows(pipeline, "status", sink)] == [("stopped", 6)]
    assert "3.0 MiB" in connect(pipeline, "status", pipeline.source(type=FAULTY, path=events.path))
    unset = pipeline.source(type=FAULTY, path="${NOT_SET}")
    assert "NOT_SET" in connect(pipeline, "status", unset)


@pytest.mark.parametrize(("age_s", "state", "code"), [(0, "retrying", 1), (31, "lost", 0)])
def test_task_outside_its_group_counts_until_its_report_is_old(pipeline, sink, age_s, state, code):
    report = {"name": "out", "kind": "sink", "state": "retrying", "error": "a\x1b[2Jb"}
    report["time_ms"] = int(time.time() - age_s) * 1000
    pipeline.produce("_connect.status", [json.dumps(report).encode()], [b"k"])
    assert {state, "a?[2Jb"} <= set(connect(pipeline, "status", sink).split())
    output = connect(pipeline, "reset", sink, "out", "--to=latest", "-y", code=code)
    assert ("wait 30 s if it was killed" in output) == bool(code)


@pytest.mark.parametrize(
    ("options", "repeated"),
    [("earliest", "012345"), ("2", "25"), ("@-1795s", "1245"), ("1 --topic t:1", "45")],
)
def test_reset_moves_a_sink_in_destination_and_group(pipeline, sink, events, options, repeated):
    connect(pipeline, "reset", sink, "out", "--yes", "--to", "latest")
    connect(pipeline, "reset", sink, "out", "--yes", "--to", *options.split())
    assert pipeline.admin.describe_group("connect-out").lag == len(repeated)
    copy(pipeline, sink, len(repeated))
    assert b"".join(sorted(events.values())).decode() == repeated


@diagonal
@pytest.mark.parametrize("is_repeated", [False, True])
@pytest.mark.parametrize("point", ["before reset", "before reset offsets", "after reset offsets"])
def test_failed_reset_moves_all_positions_or_none(pipeline, sink, events, point, is_repeated):
    def fail(reached):
        if reached == point:
            raise OSError("interrupted")

    copy(pipeline, sink, 6)
    events.execute("delete from events")
    command = "reset", sink, "out", "--yes", "--to=earliest"
    with intercepted(fail):
        assert "was reset" not in connect(pipeline, *command, code=3)
    if is_repeated:
        connect(pipeline, *command)
        assert pipeline.admin.describe_group("connect-out").lag == 6
    for partition in (0, 1):
        pipeline.producer.send("t", b"%d" % (6 + partition), partition=partition)
    expected = numbers(8)[0 if is_repeated or point != "before reset" else 6 :]
    copy(pipeline, sink, len(expected))
    assert sorted(events.values()) == expected


def test_reset_moves_the_group_of_a_record_sink(pipeline, sink):
    file = pipeline.sink(type=DISCARDING, topics=["t*"])
    connect(pipeline, "reset", file, "out", "--to=2", "-y")
    assert rows(pipeline, "status", file)[0]["lag"] == 2


def test_refused_and_dry_resets_change_nothing(pipeline, sink, events):
    invalid = ["", "--to 4", "--to x", "--to @x", "--to ²", "--snapshot", "--to 0 --drop-slot"]
    for options in (*invalid, "--to 0 -t t:2", "--to 0 -t t -t other", "--to 0 t"):
        connect(pipeline, "reset", sink, "out", "-y", *options.split(), code=2)
    refused = connect(pipeline, "reset", sink, "out", "--to=1", code=2)
    assert "streambus: cannot ask for confirmation" in refused
    assert "pass --yes" in refused
    planned = rows(pipeline, "reset", sink, "out", "--to=1", "-t", "t:0", "--dry-run")
    assert planned == [{"topic": "t", "partition": 0, "before": None, "after": 1}]
    assert not events.execute("select * from positions")
    assert not pipeline.admin.list_groups()


def test_reset_repeats_a_source_only_once_it_is_stopped(pipeline, events):
    events.add(numbers(3))
    file = pipeline.source(type=SOURCE, path=events.path)
    running = pipeline.start(file)
    running.wait_for_records(3)
    assert "stop it" in connect(pipeline, "reset", file, "in", "--to=earliest", "-y", code=1)
    running.stop()
    connect(pipeline, "reset", file, "in", "--to=earliest", "--dry-run")
    connect(pipeline, "reset", file, "in", "--snapshot", "-y", code=2)
    assert stored_position(running.task) == 3
    connect(pipeline, "reset", file, "in", "--to=earliest", "-y")
    copy(pipeline, file, 3)
    assert pipeline.values("events", 6) == 2 * numbers(3)


def test_postgres_source_recovers_from_a_lost_slot(pipeline, database):
    database.execute("create table a (id int primary key); insert into a values (1)")
    file = pipeline.source(type="postgres", url=database.url, tables=["public.a"])
    connect(pipeline, "check", file)
    with pipeline.task(file).plugin() as source:
        assert list(source.topics()) == ["in.public.a"]
    copy(pipeline, file, 1)
    database.execute("insert into a values (2)")
    assert rows(pipeline, "status", file)[0]["retained_bytes"] > 0
    wait_until(lambda: not database.execute("select 1 from pg_replication_slots where active"))
    database.execute("select pg_drop_replication_slot('streambus_in')")
    [gap] = (each for each in rows(pipeline, "check", file, code=8) if each["level"] == "error")
    paste(gap["remedy"], "--yes")
    copy(pipeline, file, 2)
    first, second = (connect(pipeline, "reset", file, "in", "--drop-slot", "-y") for _ in range(2))
    assert first.startswith("The source loses its slot")
    assert "found no slot" in second
    assert not database.execute("select 1 from pg_replication_slots where not temporary")


def test_reset_stores_the_position_that_the_source_returns(pipeline, events):
    file = pipeline.source(type=FAULTY, path=events.path)
    for options, position in {
        "--snapshot a b": ["snapshot", ["a", "b"]],
        "--snapshot": ["snapshot", []],
        "--drop-slot": ["drop", []],
    }.items():
        connect(pipeline, "reset", file, "in", *options.split(), "-y")
        assert stored_position(pipeline.task(file)) == position
