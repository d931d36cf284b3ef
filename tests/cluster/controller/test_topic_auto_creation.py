"""Looking up a missing topic created it on brokers that create topics on first use."""

from __future__ import annotations

import pytest

from streambus_broker import EmbeddedBroker
from streambus_client import Admin, Importer, Producer, TopicPartition
from streambus_client.errors import TopicNotFoundError


def test_lookup_does_not_create_a_topic() -> None:
    with (
        EmbeddedBroker(auto_create_topics=True) as broker,
        Admin(broker.address) as admin,
        Importer(broker.address) as importer,
    ):
        for ask in (
            lambda: admin.describe_topic("typo"),
            lambda: admin.offsets("typo"),
            lambda: importer.position(TopicPartition("typo", 0)),
        ):
            with pytest.raises(TopicNotFoundError):
                ask()
        assert admin.list_topics() == []
        with Producer(broker.address) as producer:
            producer.send("orders", b"1")
        assert [topic.name for topic in admin.list_topics()] == ["orders"]
