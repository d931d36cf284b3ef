"""Follows the ``remedy`` of a failed task, and checks that no readable record is lost."""

import json

import pytest

from streambus_connect._commands.output import command_arguments
from streambus_connect._runtime.checkpoints import checkpoint_topic
from tests.connect.commands import paste, rows
from tests.connect.events import SINK, SOURCE, Events, numbers
from tests.support.waiting import wait_until


def remedy_of(pipeline, file, running):
    running.task.arguments = command_arguments(str(file), pipeline.address)
    remedy = running.wait_for("failed").remedy
    running.stop()
    return remedy


def lose_checkpoint(pipeline, file):
    (running := pipeline.start(file)).wait_for_records(1)
    pipeline.admin.delete_topic(checkpoint_topic("in"))
    return remedy_of(pipeline, file, running)


def test_lost_checkpoint_keeps_the_changes_in_the_slot(pipeline, database):
    database.execute("create table t (id int primary key); insert into t values (1)")
    file = pipeline.source(type="postgres", url=database.url, tables=["public.t"])
    remedy = lose_checkpoint(pipeline, file)
    database.execute("insert into t values (2); delete from t where id = 2")
    paste(remedy, "--yes")
    pipeline.start(file)
    changes = [json.loads(each) for each in pipeline.values("in.public.t", 5) if each]
    found = [(each["op"], (each["after"] or each["before"])["id"]) for each in changes]
    assert found == [("r", 1), ("c", 2), ("d", 2), ("r", 1)]


def test_lost_checkpoint_keeps_unread_lines(pipeline):
    (log := pipeline.folder / "app.log").write_text("0\n")
    file = pipeline.source(type="tail", paths=["app.log"], topic="t")
    remedy = lose_checkpoint(pipeline, file)
    log.write_text("0\n1\n")
    paste(remedy, "--yes")
    pipeline.start(file)
    assert pipeline.values("t", 3) == [b"0", b"0", b"1"]


def test_lost_checkpoint_lets_a_schedule_continue(pipeline):
    file = pipeline.source(type="schedule", cron="* * * * * *", topic="t")
    paste(lose_checkpoint(pipeline, file), "--yes")
    pipeline.start(file).wait_for_records(1)
    ticks = pipeline.values("t", 2)
    assert ticks == sorted(set(ticks))


def test_checkpoint_topic_with_retention_is_altered(pipeline):
    (events := Events(pipeline.folder)).add(numbers(2))
    pipeline.admin.create_topic(checkpoint_topic("in"), partitions=1)
    file = pipeline.source(type=SOURCE, path=events.path)
    paste(remedy_of(pipeline, file, pipeline.start(file)), "-b", pipeline.address)
    pipeline.start(file)
    assert pipeline.values("events", 2) == numbers(2)


@pytest.mark.streambus(retention_check_ms=100)
def test_accepted_gap_keeps_retained_records_and_repeats_no_other_topic(pipeline):
    events = Events(pipeline.folder)
    pipeline.produce("t", [b"0"], partition=0)
    pipeline.produce("u", [b"1"])
    file = pipeline.sink(type=SINK, path=events.path, topics=["t", "u"])
    (running := pipeline.start(file)).wait_for_records(2)
    running.stop()
    pipeline.produce("t", [b"expired"], partition=0)
    pipeline.admin.alter_topic("t", config={"retention_ms": 1})
    wait_until(lambda: pipeline.admin.offsets("t")[0].earliest == 2)
    pipeline.admin.alter_topic("t", config={"retention_ms": None})
    pipeline.produce("t", [b"2"], partition=0)
    pipeline.produce("u", [b"3"])
    remedy = remedy_of(pipeline, file, pipeline.start(file))
    assert [each["remedy"] for each in rows(pipeline, "check", file, code=8)] == [remedy]
    paste(remedy, "--yes")
    pipeline.start(file).wait_for_records(2)
    assert sorted(events.values()) == numbers(4)
