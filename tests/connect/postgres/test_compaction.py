"""A sink that lags behind compaction reports the values and deletes that it may have missed."""

import shutil

import pytest

from streambus_client import Admin, RecordColumns
from streambus_connect._runtime.compaction import first_gap, has_gap, has_removal
from tests.connect.pipeline import Running
from tests.connect.postgres.driver import LARGE, events
from tests.support.waiting import wait_until


@pytest.mark.streambus(retention_check_ms=200)
def test_value_that_compaction_removed_from_the_backlog_is_reported_and_repaired(copies):
    topic = "shop.public.t"
    copies.both("create table t (id int primary key, n int, big text)")
    copies.sql(f"insert into t values (1, 0, {LARGE})")
    config = {"cleanup_policy": "compact", "min_compaction_lag_ms": 3_600_000}
    copies.settings["shop"]["topic_config"] = config
    copies.settle("t")
    copies.sql("update t set n = 1")
    copies.settle("t")
    assert not copies.followed

    copies.stop("copy", "lake")
    copies.sql("update t set big = big || 'new'; update t set n = 2")
    copies.pipeline.records(topic, 4)
    config = {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 100}
    copies.pipeline.admin.alter_topic(topic, config=config)
    wait_until(lambda: len(copies.pipeline.records(topic)) == 1, timeout_s=90, pause_s=0.2)
    copies.start()
    for name in ("copy", "lake"):
        copies.running[name].wait(lambda x=name: (topic, "stale", "compacted") in copies.states(x))
    copies.settle("t")


def compact(copies, records, *, expires):
    """Leave so many records in the topic, with or without its tombstones."""
    admin, topic = copies.pipeline.admin, "shop.public.t"
    config = {"cleanup_policy": "compact", "max_compaction_lag_ms": 100}
    admin.alter_topic(topic, config=config | {"delete_retention_ms": 1 if expires else 10**8})
    wait_until(lambda: len(copies.pipeline.records(topic)) == records, timeout_s=90, pause_s=0.2)
    admin.alter_topic(topic, config={"delete_retention_ms": 10**8})


@pytest.mark.streambus(retention_check_ms=200)
def test_compaction_of_written_records_raises_no_alarm_after_a_restart(copies):
    del copies.settings["lake"]
    copies.both("create table t (id int primary key, n int, big text)")
    copies.sql(f"insert into t values (1, 0, {LARGE})")
    copies.settle("t")
    for _ in range(2):
        copies.sql("update t set n = n + 1")
        copies.settle("t")
        assert not copies.states("copy")
        compact(copies, 1, expires=True)
        copies.stop()
    assert not copies.followed


@pytest.mark.streambus(retention_check_ms=200)
def test_row_that_is_updated_and_compacted_during_a_replacement_is_no_surplus(copies):
    pipeline, topic = copies.pipeline, "shop.public.t"
    del copies.settings["lake"]
    copies.settings["shop"]["partitions"] = 1
    copies.both("create table t (id int primary key, n int)")
    copies.sql("insert into t values (1, 0), (2, 0)")
    copies.settle("t")
    copies.stop("copy")
    copies.reset("shop", "--snapshot")
    pipeline.records(topic, 4)
    compact(copies, 2, expires=False)
    updates = ["update t set n = 1 where id = 1"]

    def is_replaced():
        return [each["op"] for each in events(pipeline.records(topic))] == ["r", "u"]

    class LateAdmin(Admin):
        def compaction_offsets(self, partitions, **options):
            """A replacement calls this after it has listed the topic's end."""
            if updates:
                copies.sql(updates.pop())
                wait_until(is_replaced, "the compaction")
            return super().compaction_offsets(partitions, **options)

    task = pipeline.task(copies.file("copy"))
    task.admin = pipeline.enter_context(LateAdmin(pipeline.address))
    copies.running["copy"] = running = Running(task)
    pipeline.callback(running.stop)
    running.wait(lambda: not updates)
    copies.settle("t")
    assert not copies.followed


@pytest.fixture
def backlog(copies):
    """The stopped sinks have two rows. Since then, one was deleted and the other updated."""
    copies.both("create table t (id int primary key, n int)")
    copies.sql("insert into t values (1, 0), (2, 0)")
    copies.settings["shop"]["partitions"] = 1
    copies.settle("t")
    copies.stop("copy", "lake")
    for statement, count in (("delete from t where id = 1", 4), ("update t set n = 1", 5)):
        copies.sql(statement)
        copies.pipeline.records("shop.public.t", count)
    return copies


@pytest.mark.streambus(retention_check_ms=200)
def test_expired_tombstone_is_reported_and_repaired(backlog):
    copies, state = backlog, ("shop.public.t", "stale", "tombstones")
    compact(copies, 1, expires=True)
    copies.start()
    for name in ("copy", "lake"):
        copies.running[name].wait(lambda x=name: state in copies.states(x))
    copies.sql("delete from copy.t where id = 1")
    copies.reset("copy", "--topic", state[0], "--accept-gap")
    copies.settle("t")
    assert "exclusive" not in copies.settings["copy"]


@pytest.mark.streambus(retention_check_ms=200)
def test_retained_tombstone_and_new_sink_raise_no_alarm(backlog):
    copies = backlog
    copies.sql("update t set n = 2; update t set n = 3")
    copies.pipeline.records("shop.public.t", 7)
    compact(copies, 2, expires=False)
    copies.settle("t")
    compact(copies, 1, expires=True)
    copies.stop("lake")
    shutil.rmtree(copies.pipeline.folder / "lake")
    copies.settle("t")
    assert not copies.followed


@pytest.mark.parametrize(
    ("start", "size_min", "expected"), [(0, 1, 0), (0, 2, 3), (4, 2, 4), (5, 1, None), (0, 3, None)]
)
def test_first_gap_that_can_have_held_a_delete(start, size_min, expected):
    batch = RecordColumns("t", 0, [1, 2, 5], [0] * 3, [b""] * 3, [b""] * 3, None)
    assert first_gap(batch, 0, start, size_min) == expected


@pytest.mark.parametrize(
    ("times", "has_commits", "expected"),
    [
        ("112", False, False),
        ("-2-3", True, False),
        ("1t-2", True, False),
        ("1-2", False, True),
        ("2-2", True, True),
        ("-1", True, True),
        ("1--2", True, True),
        ("1-t", True, True),
    ],
)
def test_commit_marker_is_no_gap(times, has_commits, expected):
    """Each offset has a read time, a tombstone, or no record."""
    offsets = [offset for offset, each in enumerate(times) if each != "-"]
    values = [None if times[x] == "t" else f'"ts_ns":{times[x]}'.encode() for x in offsets]
    batch = RecordColumns("t", 0, offsets, offsets, values, values, None)
    assert has_gap(batch, 0, b"1", has_commits=has_commits) == expected


@pytest.mark.parametrize(
    ("times", "expected"), [("11-22-3", False), ("x-x", False), ("1-1", True), ("1--2", True)]
)
def test_removal_shows_before_a_compaction_has_ended(times, expected):
    offsets = [offset for offset, each in enumerate(times) if each != "-"]
    assert has_removal(offsets, [times[x].encode() for x in offsets]) == expected
