"""KafkaJS resets a group to "earliest" by committing the offset -2, and resolves that later.

The broker gave it back as -1, which means "latest": the group skipped all records.
"""

from __future__ import annotations

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Consumer, Producer
from tests.support.classic_groups import commit, connect, fetch


def test_committed_offset_round_trips() -> None:
    with EmbeddedBroker(kafka=True) as broker, connect(broker) as client:
        client.create("t", 2)
        for offset in (5, -2, -1, -2):
            assert commit(client, offset) == 0
            assert fetch(client)[1][1] == offset
        assert fetch(client)[1][2] == -1, "the leader epoch"
        with Producer(broker.address) as producer:
            producer.send("t", b"value", partition=1)
        with Consumer(broker.address, "t", group="g", start="earliest") as consumer:
            assert [one.offset for one in consumer.poll(timeout=20)] == [0]
