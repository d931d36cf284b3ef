"""A sink that lags behind compaction reports the TOAST values that it may have missed."""

import pytest

from streambus_client import RecordColumns
from streambus_connect._runtime.compaction import has_gap
from tests.connect.postgres.driver import LARGE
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
