"""New data, backups and certificates are closed to other accounts, whatever the umask."""

from __future__ import annotations

import os
import stat
from typing import TYPE_CHECKING

from streambus_broker import EmbeddedBroker
from streambus_broker.backup.compaction import KeyIndex
from streambus_broker.commands.security import init
from streambus_client import Producer
from tests.broker.conftest import config_for
from tests.support.command_line import streambus
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


def test_only_its_owner_may_enter_the_data_directory(tmp_path: Path) -> None:
    former = os.umask(0o022)
    try:
        init(tmp_path / "data", "1@one:9092,2@two:9092", str(tmp_path / "profile"))
    finally:
        os.umask(former)
    for folder in (tmp_path / "data", tmp_path / "data" / "security"):
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700, folder


def test_new_files_in_open_folders_are_closed_to_others(tmp_path: Path) -> None:
    data, backup, tier, scratch = folders = [tmp_path / each for each in "abcd"]

    def run(*words: object, **options: str) -> None:
        done = streambus(*map(str, words), **options)
        assert done.returncode == 0, done

    former = os.umask(0)
    try:
        for each in folders:
            each.mkdir()
        with EmbeddedBroker(config_for(data)) as broker, Producer(broker.address) as producer:
            run("topic", "create", "t", address=broker.address)
            producer.send("t", b"secret")
            run("backup", "start", backup, address=broker.address)
            wait_until(lambda: any(backup.glob("*/*")), timeout_s=90)
            run("tier", "start", tier, address=broker.address)
        KeyIndex(str(scratch / "keys")).close()
    finally:
        os.umask(former)
    for folder in folders:
        assert any(folder.iterdir())
        assert [each for each in folder.rglob("*") if each.stat().st_mode & 0o007] == []
