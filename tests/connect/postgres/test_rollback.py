"""Release 0.8.0 resumes this release's position, and a second upgrade remembers the exclusions."""

import json
import subprocess

import pytest

from streambus_connect._runtime.checkpoints import stored_position
from tests.connect.postgres.driver import events
from tests.releases.archive import FOLDER, ROOT
from tests.support.waiting import wait_until


@pytest.fixture
def former(tmp_path):
    """An archive with the package `streambus_connect` of 0.8.0."""
    releases = json.loads((FOLDER / "releases.json").read_text())
    [commit] = (each["commit"] for each in releases if each["version"] == "0.8.0")
    path = tmp_path / "former.zip"
    command = ["git", "archive", "-o", path, f"{commit}:packages/streambus-connect/src"]
    if subprocess.run(command, cwd=ROOT, capture_output=True).returncode:
        pytest.skip(f"this clone does not reach back to commit {commit}: fetch its whole history")
    return path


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
