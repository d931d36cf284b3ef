"""Follows the ``remedy`` of a failed task, and checks that no readable record is lost."""

import json
import socket
from types import SimpleNamespace

import pytest

from streambus_client import Producer
from streambus_connect._commands.output import command_arguments
from streambus_connect._runtime import checkpoints
from streambus_connect._runtime.checkpoints import checkpoint_topic
from streambus_connect._tail import position
from tests.client import test_portability as like_windows
from tests.connect.commands import paste, rows
from tests.connect.events import SINK, SOURCE, Events, numbers
from tests.connect.lake.lakes import Lake
from tests.support.waiting import wait_until


def remedy_of(pipeline, file, running):
    remedy = running.wait_for("failed").remedy
    running.stop()
    return remedy.replace("FILE", command_arguments(str(file), pipeline.address))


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


def test_invalid_setting_has_its_remedy_in_check(pipeline):
    file = pipeline.sink(type="files", path="lake", topics=["t"], format="lines", unwrap=True)
    [finding] = rows(pipeline, "check", file, code=2)
    assert finding["problem"] == "sinks.out.unwrap does not suit the format lines; remove it"
    assert finding["remedy"] == "remove it"


@pytest.mark.parametrize("setting", [{"columns": {"id": "double"}}, {"partition_by": ["id"]}])
def test_setting_that_differs_from_the_table_is_removed(pipeline, setting):
    pipeline.produce("t", [b'{"id": 0}'])
    (running := pipeline.start(Lake(pipeline.folder, "delta").file)).wait_for_records(1)
    running.stop()
    pipeline.produce("t", [b'{"id": 1}'])
    file = Lake(pipeline.folder, "delta", **setting).file
    assert remedy_of(pipeline, file, pipeline.start(file)).startswith("remove")
    lake = Lake(pipeline.folder, "delta")
    pipeline.start(lake.file).wait_for_records(1)
    assert lake.rows() == [{"id": 0}, {"id": 1}]


def test_source_leaves_an_unsuitable_slot_for_another_name(pipeline, database):
    database.execute("create table t (id int primary key); insert into t values (1)")
    database.execute("select pg_create_logical_replication_slot('theirs', 'pgoutput', false, true)")
    settings = {"type": "postgres", "url": database.url, "tables": ["public.t"]}
    file = pipeline.source(**settings, slot="theirs")
    assert remedy_of(pipeline, file, pipeline.start(file)) == "choose another name"
    pipeline.start(pipeline.source(**settings, slot="ours"))
    assert [json.loads(each)["after"] for each in pipeline.values("in.public.t", 1)] == [{"id": 1}]


def test_connector_of_another_type_continues_once_its_type_is_restored(pipeline):
    (events := Events(pipeline.folder)).add(numbers(1))
    (running := pipeline.start(pipeline.source(type=SOURCE, path=events.path))).wait_for_records(1)
    running.stop()
    file = pipeline.source(type="tail", paths=["app.log"], topic="events")
    assert remedy_of(pipeline, file, pipeline.start(file)).startswith("restore that type")
    events.add(numbers(1, 2))
    pipeline.start(pipeline.source(type=SOURCE, path=events.path))
    assert pipeline.values("events", 2) == numbers(2)


def test_last_valid_checkpoint_replaces_a_foreign_record(pipeline):
    (events := Events(pipeline.folder)).add(numbers(1))
    file, topic = pipeline.source(type=SOURCE, path=events.path), checkpoint_topic("in")
    (running := pipeline.start(file)).wait_for_records(1)
    running.stop()
    last = pipeline.records(topic)[-1]
    with Producer(pipeline.address) as producer:
        producer.send(topic, b"foreign", key=last.key)
        assert remedy_of(pipeline, file, pipeline.start(file)).startswith("produce the last valid")
        producer.send(topic, last.value, key=last.key)
    events.add(numbers(1, 2))
    pipeline.start(file)
    assert pipeline.values("events", 2) == numbers(2)


def test_source_without_a_position_adopts_its_slot_with_the_unread_changes(pipeline, database):
    database.execute("create table t (id int primary key); insert into t values (1)")
    file = pipeline.source(type="postgres", url=database.url, tables=["public.t"])
    (running := pipeline.start(file)).wait_for_records(1)
    running.stop()
    pipeline.admin.delete_topic(checkpoint_topic("in"))
    database.execute("delete from t")
    secret = file.parent.name  # a password that is also in the command must not spoil it
    pipeline.source(type="postgres", url=database.url, tables=["public.t"], password=secret)
    [finding] = (x for x in rows(pipeline, "check", file, code=8) if x["level"] == "error")
    paste(finding["remedy"], "--yes")
    pipeline.start(file)
    assert [json.loads(x)["op"] for x in pipeline.values("in.public.t", 3) if x] == ["r", "d"]


def test_sink_continues_after_an_unknown_coverage_entry_is_deleted(pipeline):
    events, topic = Events(pipeline.folder), checkpoint_topic("out")
    pipeline.produce("t", [b"0"])
    file = pipeline.sink(type=SINK, path=events.path, topics=["t"])
    (running := pipeline.start(file)).wait_for_records(1)
    running.stop()
    pipeline.produce(topic, [b'{"version": 2}'], [b"coverage/t/0"])
    pipeline.produce("t", [b"1"])
    assert remedy_of(pipeline, file, pipeline.start(file)).endswith("delete that topic")
    pipeline.admin.delete_topic(topic)
    pipeline.start(file).wait_for_records(1)
    assert events.values() == numbers(2)


def test_remedies_of_check_lead_to_the_brokers_a_topic_and_dead_letters(pipeline):
    lake = Lake(pipeline.folder, "jsonl")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        nowhere = SimpleNamespace(address=f"127.0.0.1:{closed.getsockname()[1]}")
        [brokers] = rows(nowhere, "check", lake.file, "--timeout", 0.1, code=8)
    assert "--brokers" in brokers["remedy"]
    [topic] = rows(pipeline, "check", lake.file)
    paste(topic["remedy"])
    pipeline.producer.submit_many("t", [b"{", b'{"id": 1}'], partition=0).result()
    [invalid] = rows(pipeline, "check", lake.file)
    lake.file.write_text(lake.file.read_text() + invalid["remedy"].partition(" set ")[2])
    pipeline.start(lake.file).wait_for_records(1)
    assert (lake.rows(), pipeline.values("out.dead", 1)) == ([{"id": 1}], [b"{"])


@pytest.mark.parametrize("layout", [checkpoints, position], ids=["checkpoint", "tail"])
def test_upgrade_continues_at_the_position_of_a_newer_release(pipeline, monkeypatch, layout):
    """The newer release is this code with a higher version of one layout."""
    (log := pipeline.folder / "app.log").write_text("0\n")
    file = pipeline.source(type="tail", paths=["app.log"], topic="t")

    def run_newer_release():
        with monkeypatch.context() as patch:
            patch.setattr(layout, "_VERSION", layout._VERSION + 1)
            (running := pipeline.start(file)).wait_for_records(1)
            running.stop()

    run_newer_release()
    log.write_text("0\n1\n")
    assert remedy_of(pipeline, file, pipeline.start(file)) == "upgrade streambus-connect"
    assert pipeline.values("t", 1) == numbers(1)
    run_newer_release()
    assert pipeline.values("t", 2) == numbers(2)


def test_file_that_is_refused_on_windows_runs_on_linux(pipeline):
    """Windows is imitated, and this system takes the place of WSL."""
    (pipeline.folder / "app.log").write_text("0\n1\n")
    file = pipeline.source(type="tail", paths=["app.log"], topic="t")
    done = like_windows.run(like_windows.COMMAND, "connect", "run", file, "-b", pipeline.address)
    [line] = done.stderr.splitlines()
    assert done.returncode == 1
    assert line.endswith("use WSL or a container")
    pipeline.start(file)
    assert pipeline.values("t", 2) == numbers(2)
