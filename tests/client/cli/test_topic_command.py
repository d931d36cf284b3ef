"""``streambus topic``: purge and delete."""

from __future__ import annotations

import json
from collections.abc import Callable

from streambus_broker import EmbeddedBroker
from streambus_client import Admin
from tests.support.command_line import Done, streambus
from tests.support.waiting import wait_until

NewTopic = Callable[..., str]


def topic(*arguments: str, address: str) -> Done:
    return streambus("topic", *arguments, address=address)


def names(address: str) -> set[str]:
    return {
        each["topic"] for each in json.loads(topic("list", "-o", "json", address=address).stdout)
    }


def test_topics_and_patterns_are_deleted_after_confirmation(
    address: str, new_topic: NewTopic
) -> None:
    first = new_topic()
    kept = new_topic()
    for suffix in ("-test-a", "-test-b", "-other"):
        topic("create", first + suffix, address=address)
    wanted = (first, f"{first}-test-*")
    refused = topic("delete", *wanted, address=address)
    assert refused.returncode == 2
    assert b"--yes" in refused.stderr
    assert topic("delete", *wanted, "--dry-run", address=address).returncode == 0
    assert {first, f"{first}-test-a", f"{first}-test-b"} <= names(address)
    assert topic("delete", *wanted, "-y", address=address).returncode == 0
    left = names(address)
    assert {kept, f"{first}-other"} <= left
    assert not {first, f"{first}-test-a", f"{first}-test-b"} & left


def test_nothing_is_deleted_if_one_of_several_is_misspelt(
    address: str, new_topic: NewTopic
) -> None:
    name = new_topic()
    assert topic("delete", name, "misspelt", "-y", address=address).returncode == 5
    assert name in names(address)
    assert topic("delete", name, "gone", "--if-exists", "-y", address=address).returncode == 0
    assert name not in names(address)
    assert topic("delete", name, "--if-exists", "-y", address=address).returncode == 0


def test_purge_deletes_the_records_and_keeps_the_topic(address: str, new_topic: NewTopic) -> None:
    name = new_topic(partitions=3, max_message_bytes=5_000)
    streambus("produce", name, "-k", ":", address=address, data=b"a:1\nb:2\nc:3\n")
    before = json.loads(topic("describe", name, "-o", "json", address=address).stdout)
    assert topic("purge", name, address=address).returncode == 2, "nobody was there to be asked"
    assert len(streambus("consume", name, "-e", address=address).stdout) == 6
    assert topic("truncate", name, "-y", address=address).returncode == 0
    after = json.loads(topic("describe", name, "-o", "json", address=address).stdout)
    assert [each["latest"] for each in after["partitions"]] == [0, 0, 0]
    for part in ("config", "config_sources", "replication_factor"):
        assert after[part] == before[part]


def test_purge_leaves_mirror_topic_unchanged(address: str, new_topic: NewTopic) -> None:
    name = new_topic()
    with EmbeddedBroker() as copying, Admin(copying.address) as admin:
        admin.create_link("prod", address, topics=name, groups=[])
        wait_until(lambda: admin.list_topics())
        admin.wait_for_link("prod")
        done = topic("purge", name, "-y", address=copying.address)
        assert done.returncode == 1
        assert b"is a copy of link 'prod'" in done.stderr
        assert [each.state for each in admin.link_status("prod").topics] == ["following"]
