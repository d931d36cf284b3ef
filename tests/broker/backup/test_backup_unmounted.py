"""A share that is unmounted leaves an empty folder, where nothing may be saved."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.backup.format import manifest_name
from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Producer
from tests.broker.conftest import config_for
from tests.support.backups import batches, ran, saved
from tests.support.command_line import streambus
from tests.support.slices import full_only
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


@pytest.mark.parametrize(
    "restarted", [False, pytest.param(True, marks=full_only)], ids=["running", "restarted"]
)
def test_backup_resumes_after_remount(tmp_path: Path, restarted: bool) -> None:
    folder, away = tmp_path / "backup", tmp_path / "away"
    folder.mkdir()
    with EmbeddedBroker(config_for(tmp_path / "old")) as broker:
        with Admin(broker.address) as admin, Producer(broker.address) as producer:
            admin.create_topic("t")
            admin.start_backup(str(folder))
            producer.send("t", b"before")
            saved(broker)
        folder.rename(away)
        folder.mkdir()
        if restarted:
            broker.restart()
        with Admin(broker.address) as admin, Producer(broker.address) as producer:
            producer.send("t", b"meanwhile")
            wait_until(lambda: "mount" in (admin.backup_status().problem or ""), timeout_s=60)
            assert not list(folder.iterdir())
            folder.rmdir()
            away.rename(folder)
            wait_until(lambda: admin.backup_status().problem is None, timeout_s=60)
            producer.send("t", b"after")
        saved(broker)
        ran(broker, "backup", "verify")
        before = batches(broker, "t", 1)
    with EmbeddedBroker(config_for(tmp_path / "new")) as new:
        ran(new, "restore", str(folder), "--yes")
        assert batches(new, "t", 1) == before


def test_verify_learns_from_the_cluster_that_the_newest_manifests_are_lost(tmp_path: Path) -> None:
    with EmbeddedBroker(backup_interval_ms=1000) as broker:
        ran(broker, "backup", "start", str(tmp_path))
        saved(broker)
        kept = set((tmp_path / "manifests").glob("[0-9]" * 12))
        ran(broker, "backup", "verify")
        saved(broker)
        for each in set((tmp_path / "manifests").glob("[0-9]" * 12)) - kept:
            each.unlink()
        for each in (tmp_path / "heads").iterdir():  # they would reveal the loss too
            each.unlink(missing_ok=True)
        done = streambus("backup", "verify", address=broker.address)
    assert done.returncode == 8
    assert f"{manifest_name(len(kept))} is missing" in done.stderr.decode()
