"""Sarama and kafka-go commit an unknown leader epoch as 0, which no partition ever has.

A consumer that validates its position (KIP-320) was told that this epoch ends at the log's start,
and read the partition again.
"""

from __future__ import annotations

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol.kafka.messages import offset_commit
from tests.support.classic_groups import connect, fetch


def test_unset_leader_epoch_is_returned_as_unknown() -> None:
    with EmbeddedBroker(kafka=True) as broker, connect(broker) as client:
        client.create("t", 2)
        assert broker.broker is not None
        epoch = broker.broker.node.logs["t", 1].leader_epoch
        assert epoch > 0
        rows = (
            offset_commit.OffsetCommitRequestPartition(0, 7, 0),
            offset_commit.OffsetCommitRequestPartition(1, 7, epoch),
        )
        topics = (offset_commit.OffsetCommitRequestTopic("t", partitions=rows),)
        client.ask(offset_commit.OffsetCommitRequest("g", -1, "", topics=topics), 7)
        assert [row[1:3] for row in fetch(client)] == [(7, -1), (7, epoch)]
