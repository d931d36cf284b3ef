"""A link stayed logged in as its former user, who could read nothing any more."""

from __future__ import annotations

import shutil
from dataclasses import replace
from typing import TYPE_CHECKING

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Producer
from tests.broker.secured import Certificates
from tests.links.test_guide import EAST, WEST
from tests.links.test_processes import patiently
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

    import pytest


def test_the_old_user_loses_its_grants(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    there = Certificates(tmp_path / "there")
    root, profile = there.user("admin"), "west/link-profiles/east"
    with (
        EmbeddedBroker(replace(EAST, security=there.broker(1))) as east,
        EmbeddedBroker(WEST) as west,
        Admin(east.address, security=root) as source,
        Producer(east.address, security=root) as producer,
        Admin(west.address) as target,
    ):
        for user in ("old", "new"):
            there.user(user)
            source.alter_grants(user, add=["read orders"])
        source.create_topic("orders", partitions=1)
        shutil.copytree(there.path / "user-old", profile)
        patiently(lambda: target.create_link("prod", east.address, profile="east"))
        target.wait_for_link("prod")
        shutil.copytree(there.path / "user-new", profile, dirs_exist_ok=True)
        source.alter_grants("old", remove=["read orders"])
        for topic in ("orders", "later"):
            source.alter_grants("new", add=[f"read {topic}"])
            source.create_topic(topic, partitions=1, if_not_exists=True)
            producer.send(topic, b"one")
        wait_until(lambda: len(target.list_topics()) == 2, "the new user's topics", 30)
        target.wait_for_link("prod", timeout=30)
        assert [target.offsets(each)[0].latest for each in ("orders", "later")] == [1, 1]
