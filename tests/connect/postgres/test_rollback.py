"""Release 0.8.0 resumes this release's position, and a second upgrade remembers the exclusions."""

import pytest

from streambus_connect._runtime.checkpoints import stored_position
from tests.connect.postgres.driver import events
from tests.releases.archive import connectors_of
from tests.support.waiting import wait_until


@pytest.fixture
def former(tmp_path):
    return connectors_of("0.8.0", tmp_path)


def test_rollback_and_second_upgrade_repeat_and_reveal_nothing(copies, former, monkeypatch):
    pipeline, topic = copies.pipeline, "shop.public.t"
    copies.sql("create table t (id int primary key, card text)")
    copies.settings["shop"] |= {"exclude_columns": ["*.card"], "snapshot": False}
    copies.start("shop")
    task = copies.running["shop"].task
    copies.running["shop"].wait(lambda: task.has_checkpoint and stored_position(task))
    copies.sql("insert into t values (1, 'hush')")
    copies.sql("alter table t alter id type int using id + 0")
    copies.running["shop"].wait(lambda: copies.states("shop") == [("public.t", "stale", "key")])
    copies.sql("insert into t values (2, 'hush')")
    pipeline.records(topic, 2)
    copies.stop()

    monkeypatch.setenv("PYTHONPATH", str(former))
    copies.sql("insert into t values (3, 'hush')")
    process = pipeline.process(copies.file("shop"))
    wait_until(
        lambda: process.process.poll() or pipeline.records(topic)[2:], timeout_s=120, pause_s=0.3
    )
    assert process.stop() == 0
    assert "extension" not in stored_position(task)

    copies.sql("alter table t add pan text; insert into t values (4, 'hush', 'hush')")
    copies.start("shop")
    assert [x["after"] for x in events(pipeline.records(topic, 4))] == [
        {"id": n} for n in range(1, 5)
    ]
    assert copies.states("shop") == [
        ("public.t", "stale", "key"),
        ("public.t", "withheld", "excluded"),
    ]


def test_automatic_snapshot_quietly_keeps_the_rows_that_0_8_0_has_archived(
    copies, former, monkeypatch
):
    copies.sql(
        "create table t (id int primary key) partition by list (id);"
        "create table old partition of t for values in (1); create table p partition of t default;"
        "insert into t values (1), (2); create table copy.t (id int primary key, n int)"
    )
    monkeypatch.setenv("PYTHONPATH", str(former))
    process = copies.pipeline.process(copies.file("shop"))
    wait_until(lambda: copies.pipeline.records("shop.public.t")[1:], timeout_s=120, pause_s=0.3)
    copies.sql("drop table old; insert into t values (3)")
    copies.pipeline.records("shop.public.t", 3)
    assert process.stop() == 0

    copies.settings["shop"]["snapshot_on_change"] = True
    copies.start()
    copies.sql("insert into t values (4)")
    copies.pipeline.records("shop.public.t", 4)
    copies.sql("alter table t add n int default 7")
    for sink in ("copy", "lake"):
        copies.running[sink].wait_for_records(7)
        assert {x["id"]: x["n"] for x in copies.rows(sink, "t")} == {1: None, 2: 7, 3: 7, 4: 7}
        assert not copies.states(sink)
