"""A sink that lacks a part of its topic catches up, or says so until its remedy is followed."""

import json
import re
import shutil
from contextlib import suppress

import pytest

from streambus_client import TopicPartition
from tests.connect.commands import connect
from tests.connect.lake.lakes import delta_rows
from tests.support.waiting import wait_until

pytestmark = pytest.mark.streambus(retention_check_ms=100)
TOAST = "__debezium_unavailable_value"


def send(pipeline, topic, op, *ids, big="x"):
    values = [json.dumps({"op": op, "after": {"id": n, "big": big}}).encode() for n in ids]
    pipeline.produce(topic, values, [b'{"id":%d}' % n for n in ids])


def run(pipeline, file, count):
    """Write some records, and return the tables that are stale afterwards."""
    running = pipeline.start(file)
    running.wait_for_records(count)
    running.wait_for("running")
    running.stop()
    return running.task.report().tables


def follow(pipeline, file, state):
    connect(pipeline, "reset", file, *re.search("FILE ([^`]+)", state.remedy)[1].split(), "-y")


@pytest.fixture
def sql(pipeline, target):
    target.sql("create table t (id int primary key, big text); create table u (like t)")
    target.sql("alter table u add primary key (id)")
    return pipeline.sink(type="sql", url=target.url, topics=["t", "u"], mode="cdc")


@pytest.fixture
def delta(pipeline, tmp_path):
    path = str(tmp_path / "lake")
    return pipeline.sink(type="delta", path=path, topics=["t"], mode="cdc", flush_ms=10)


def test_table_that_was_empty_at_the_backup_catches_up(pipeline, target, sql):
    send(pipeline, "u", "c", 1)
    send(pipeline, "t", "c", 1, 2)
    run(pipeline, sql, 3)
    target.sql("truncate t; delete from streambus_offsets where topic = 't'")
    assert not run(pipeline, sql, 2)
    assert target.rows() == [(1, "x"), (2, "x")]


def test_deleted_delta_table_is_written_again(pipeline, delta, tmp_path):
    send(pipeline, "t", "c", 1, 2)
    run(pipeline, delta, 2)
    shutil.rmtree(tmp_path / "lake")
    assert not run(pipeline, delta, 2)
    assert len(delta_rows(tmp_path / "lake")) == 2


def test_destination_without_any_position_is_stale(pipeline, target, sql):
    send(pipeline, "t", "c", 1)
    run(pipeline, sql, 1)
    target.sql("truncate t; drop table streambus_offsets")
    for number in (2, 3):
        send(pipeline, "t", "c", number)
        [state] = run(pipeline, sql, 1)
        assert state.reason == "position"
    follow(pipeline, sql, state)
    assert not run(pipeline, sql, 3)
    assert len(target.rows()) == 3


def test_new_sink_of_a_purged_topic_is_unhealthy_until_that_is_accepted(pipeline, sql):
    send(pipeline, "t", "r", 1)
    pipeline.admin.alter_topic("t", config={"retention_ms": 1})
    wait_until(lambda: all(each.earliest == each.latest for each in pipeline.admin.offsets("t")))
    pipeline.admin.alter_topic("t", config={"retention_ms": None})
    send(pipeline, "t", "c", 2)
    [state] = run(pipeline, sql, 1)
    running = pipeline.start(sql)
    running.wait(lambda: (now := running.task.report()).is_ready and not now.is_healthy)
    running.stop()
    follow(pipeline, sql, state)
    send(pipeline, "t", "c", 3)
    assert (state.reason, run(pipeline, sql, 1)) == ("history", ())


def test_upgraded_sink_of_a_purged_topic_has_missed_nothing(pipeline, sql):
    send(pipeline, "t", "r", 1)
    run(pipeline, sql, 1)
    pipeline.admin.delete_topic("_connect.checkpoints.out")  # release 0.8.0 had none
    pipeline.admin.alter_topic("t", config={"retention_ms": 1})
    wait_until(lambda: all(each.earliest == each.latest for each in pipeline.admin.offsets("t")))
    pipeline.admin.alter_topic("t", config={"retention_ms": None})
    send(pipeline, "t", "u", 1, big=TOAST)
    assert not run(pipeline, sql, 1)


@pytest.mark.parametrize("kind", ["sql", "delta"])
def test_row_without_its_toast_value_is_reported_until_it_arrives(pipeline, request, kind):
    file = request.getfixturevalue(kind)
    send(pipeline, "t", "r", 1)
    run(pipeline, file, 1)
    send(pipeline, "t", "u", 2, 1, 3, big=TOAST)
    assert [each.reason for each in run(pipeline, file, 3)] == ["values"]
    for number, is_stale in ((2, True), (3, False)):
        send(pipeline, "t", "r", number)
        assert bool(run(pipeline, file, 1)) == is_stale


def test_commit_marker_or_aborted_transaction_is_no_compacted_value(pipeline, target, sql):
    config = {"cleanup_policy": "compact", "min_compaction_lag_ms": 3_600_000}
    pipeline.admin.create_topic("t", partitions=1, config=config)
    for op, big in (("c", "x"), ("u", TOAST), ("u", "aborted"), ("u", TOAST)):
        value = json.dumps({"op": op, "after": {"id": 1, "big": big}}).encode()
        with suppress(InterruptedError), pipeline.producer.transaction() as transaction:
            transaction.send("t", value, key=b'{"id":1}')
            if big == "aborted":
                transaction._client._flush(None)
                raise InterruptedError
    assert [each.offset for each in pipeline.records("t", 3)] == [0, 2, 6]
    assert (run(pipeline, sql, 3), target.rows()) == ((), [(1, "x")])


def test_single_record_that_compaction_has_removed_is_reported(pipeline, sql):
    config = {"cleanup_policy": "compact", "max_compaction_lag_ms": 100}
    pipeline.admin.create_topic("t", partitions=1, config=config)
    send(pipeline, "t", "c", 1)
    run(pipeline, sql, 1)
    for big in ("new", TOAST):
        send(pipeline, "t", "u", 1, big=big)
    where = TopicPartition("t", 0)
    wait_until(lambda: pipeline.admin.compaction_offsets([where])[where] >= 3, timeout_s=90)
    assert [each.reason for each in run(pipeline, sql, 1)] == ["compacted"]
