"""Until the coordinator's next round, a group showed a deleted topic's offset for a new topic."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Producer, TopicPartition
from tests.broker.conftest import config_for

if TYPE_CHECKING:
    from pathlib import Path


def test_recreated_topic_never_shows_the_old_offset(tmp_path: Path) -> None:
    names = ("again", "stays")
    with EmbeddedBroker(config_for(tmp_path)) as embedded, Admin(embedded.address) as admin:
        with Producer(embedded.address) as producer:
            for name in names:
                admin.create_topic(name, partitions=1)
                producer.send(name, b"v")
        admin.reset_group("g", {TopicPartition(name, 0): 1 for name in names})
        admin.delete_topic("again")
        admin.create_topic("again", partitions=1)
        group = admin.describe_group("g")
        [listed] = admin.list_groups()
    assert [(each.topic, each.offset) for each in group.partitions] == [("stays", 1)]
    assert group.partition_count == listed.partition_count == 1
