"""Interrupted restores that are restarted with a different target time."""

from __future__ import annotations

import asyncio
import datetime as dt
from typing import TYPE_CHECKING

import pytest

from streambus_broker.backup.plan import NEWEST_MS, RestorePlan, RestorePlanner
from streambus_broker.backup.reader import read_manifests
from streambus_broker.backup.repository import opener
from streambus_broker.backup.topics import restore_cluster, restore_topics
from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, AsyncAdmin, AsyncImporter, Producer
from tests.broker.conftest import config_for
from tests.support.backups import batches, ran, saved
from tests.support.command_line import streambus

if TYPE_CHECKING:
    from pathlib import Path


class CutOffError(Exception):
    """The restore ends here."""


def begin(url: str, address: str, *, whole: bool) -> RestorePlan:
    """Restore the newest moment, up to the last object."""

    async def program() -> RestorePlan:
        place, planner = opener("", None)(url), RestorePlanner(NEWEST_MS)
        async for manifest, counts in read_manifests(place):
            planner.take(manifest, counts=counts)
        plan = planner.plan(None if whole else ["t"])
        left = len(plan.objects)

        def told(_: int) -> None:
            nonlocal left
            left -= 1
            if not left:
                raise CutOffError

        async with AsyncAdmin(address) as admin, AsyncImporter(address) as importer:
            with pytest.raises(CutOffError):
                if whole:
                    await restore_cluster(place, plan, admin, importer, told)
                else:
                    await restore_topics(place, plan, admin, importer, {"t": "t"}, told)
        return plan

    return asyncio.run(program())


@pytest.mark.parametrize("whole", [True, False], ids=["cluster", "topic"])
def test_restore_points_are_not_mixed(tmp_path: Path, whole: bool) -> None:
    folder = tmp_path / "backup"
    folder.mkdir()
    with EmbeddedBroker(config_for(tmp_path / "old")) as old, Producer(old.address) as producer:
        with Admin(old.address) as admin:
            admin.create_topic("t")
            admin.start_backup(str(folder))
            producer.send("t", b"good")
            saved(old)
            good_ms = admin.backup_status().last_ms or 0
            producer.send("t", b"spoilt")
            saved(old)
        before = batches(old, "t", 1)
    good = dt.datetime.fromtimestamp(good_ms / 1000, dt.UTC).isoformat()
    command = ["restore", str(folder), "--yes", *([] if whole else ["--topic", "t"])]
    with EmbeddedBroker(config_for(tmp_path / "new")) as new:
        plan = begin(str(folder), new.address, whole=whole)
        refused = streambus(*command, "--at", good, address=new.address)
        assert refused.returncode
        begun = dt.datetime.fromtimestamp(plan.time_ms / 1000, dt.UTC).replace(tzinfo=None)
        named = begun.isoformat(" ", "milliseconds") + "Z"
        assert f"--at '{named}'" in refused.stderr.decode()
        ran(new, *command, "--at", named)
        if whole:
            assert batches(new, "t", 1) == before
        with Admin(new.address) as admin:
            assert [each.latest for each in admin.offsets("t")] == [2]


def back_up_two_topics(broker: EmbeddedBroker, folder: Path) -> str:
    """Save the topics ``t`` and ``u``, and end the backup, so that its newest moment stays."""
    folder.mkdir()
    with Admin(broker.address) as admin, Producer(broker.address) as producer:
        admin.start_backup(str(folder))
        for name in ("t", "u"):
            admin.create_topic(name)
            producer.send(name, name.encode())
        saved(broker)
        admin.stop_backup()
    return str(folder)


def test_topics_are_not_mixed(tmp_path: Path) -> None:
    with EmbeddedBroker(config_for(tmp_path / "old")) as old:
        url = back_up_two_topics(old, tmp_path / "backup")
    with EmbeddedBroker(config_for(tmp_path / "new")) as new, Admin(new.address) as admin:
        ran(new, "restore", url, "--yes", "--topic", "t")
        admin.alter_topic("t", config={"importing": True})  # as if killed before its last step
        refused = streambus(
            "restore", url, "--yes", "--topic", "u", "--as", "t", address=new.address
        )
        assert refused.returncode
        assert b"delete the existing topic first" in refused.stderr


def test_a_restore_that_had_opened_some_topics_opens_the_others(tmp_path: Path) -> None:
    with EmbeddedBroker(config_for(tmp_path / "old")) as old:
        url = back_up_two_topics(old, tmp_path / "backup")
    command = ("restore", url, "--yes", "--topic", "*")
    with EmbeddedBroker(config_for(tmp_path / "new")) as new, Admin(new.address) as admin:
        ran(new, *command)
        admin.alter_topic("u", config={"importing": True})  # as if killed before its last step
        with Producer(new.address) as producer:
            assert producer.send("t", b"after the restore").offset == 1
            ran(new, *command)
            assert [producer.send(name, b"new").offset for name in ("t", "u")] == [2, 1]
        assert b"exists" in streambus(*command, address=new.address).stderr
