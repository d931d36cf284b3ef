"""A started copy of a data directory wrote into the original's backup; a restore mixed both."""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING

import pytest

from streambus_broker.backup import coordinator, ledger
from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Producer
from tests.broker.conftest import config_for
from tests.support.backups import batches, ran, saved
from tests.support.command_line import streambus
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


@pytest.fixture
def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """An empty folder, and brokers that save often."""
    monkeypatch.setattr(coordinator, "NOTE_S", 0.05)
    monkeypatch.setattr(ledger, "QUIET_MS", 500)
    (tmp_path / "backup").mkdir()
    return str(tmp_path / "backup")


def saving_often(path):
    return config_for(path, backup_interval_ms=100)


def send(broker: EmbeddedBroker, *values: bytes, topic: str = "t") -> None:
    with Producer(broker.address) as producer:
        for value in values:
            producer.send(topic, value, partition=0)


def begin(broker: EmbeddedBroker, url: str) -> None:
    with Admin(broker.address) as admin:
        admin.create_topic("t", partitions=1)
        admin.start_backup(url)
    send(broker, b"old")
    saved(broker)


def problem_of(broker: EmbeddedBroker) -> str:
    """Wait until the broker has either continued the backup or refused to."""
    with Admin(broker.address) as admin:
        wait_until(lambda: (found := admin.backup_status()).problem or found.last_ms)
        return admin.backup_status().problem or ""


@pytest.mark.parametrize(("first", "second"), [("original", "copy"), ("copy", "original")])
def test_only_the_first_of_two_copies_continues(
    tmp_path: Path, url: str, first: str, second: str
) -> None:
    with EmbeddedBroker(saving_often(tmp_path / "original")) as broker:
        begin(broker, url)
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    with EmbeddedBroker(saving_often(tmp_path / first)) as broker:
        send(broker, b"first 1")
        saved(broker)
    with EmbeddedBroker(saving_often(tmp_path / second)) as broker:
        send(broker, b"second 1", b"second 2")
        assert "another copy of this cluster" in problem_of(broker)
        assert streambus("backup", "status", address=broker.address).returncode == 8
        (tmp_path / "own").mkdir()
        ran(broker, "backup", "start", str(tmp_path / "own"))
        with Admin(broker.address) as admin:
            wait_until(lambda: admin.backup_status().problem is None)
        saved(broker)
    with EmbeddedBroker(saving_often(tmp_path / first)) as broker:
        send(broker, b"first 2")
        saved(broker)
        before = batches(broker, "t", 1)
    with EmbeddedBroker(saving_often(tmp_path / "new")) as new:
        ran(new, "restore", url, "--yes")
        assert batches(new, "t", 1) == before


def test_an_image_of_a_running_broker_does_not_continue_a_later_topic(
    tmp_path: Path, url: str
) -> None:
    """The copy would give the same id and leader epoch to a partition of its own."""
    with EmbeddedBroker(saving_often(tmp_path / "original")) as original:
        begin(original, url)
        shutil.copytree(tmp_path / "original", tmp_path / "copy")
        with Admin(original.address) as admin:
            admin.create_topic("later", partitions=1)
        send(original, b"original", topic="later")
        saved(original)
        with EmbeddedBroker(saving_often(tmp_path / "copy")) as copy:
            assert "another copy of this cluster" in problem_of(copy)
        saved(original)


def test_of_two_running_copies_one_is_blocked(tmp_path: Path, url: str) -> None:
    with EmbeddedBroker(saving_often(tmp_path / "original")) as original:
        begin(original, url)
        shutil.copytree(tmp_path / "original", tmp_path / "copy")
        with (
            EmbeddedBroker(saving_often(tmp_path / "copy")) as copy,
            Admin(original.address) as one,
            Admin(copy.address) as other,
        ):
            send(copy, b"copy 1")
            send(original, b"original 1", b"original 2")
            wait_until(lambda: one.backup_status().problem or other.backup_status().problem)
            first = copy if one.backup_status().problem else original
            saved(first)
            before = batches(first, "t", 1)
    with EmbeddedBroker(saving_often(tmp_path / "new")) as new:
        ran(new, "restore", url, "--yes")
        assert batches(new, "t", 1) == before


def test_cluster_returns_to_its_former_repository(tmp_path: Path, url: str) -> None:
    (tmp_path / "other").mkdir()
    with EmbeddedBroker(saving_often(tmp_path / "original")) as broker:
        begin(broker, url)
        for place in (str(tmp_path / "other"), url):
            with Admin(broker.address) as admin:
                admin.stop_backup()
            broker.restart()
            with Admin(broker.address) as admin:
                admin.start_backup(place)
            saved(broker)
