"""A Kafka consumer of an empty partition skipped the first records after a change of leader.

ListOffsets gave it a leader epoch whose end OffsetForLeaderEpoch did not know later. So it applied
``auto.offset.reset``, which is ``latest`` by default.
"""

from __future__ import annotations

from typing import Any

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import kafka
from streambus_protocol.kafka.messages import list_offsets, offset_for_leader_epoch
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until


def end_of(client: KafkaClient, epoch: int) -> Any:
    rows = (offset_for_leader_epoch.OffsetForLeaderPartition(0, -1, epoch),)
    topics = (offset_for_leader_epoch.OffsetForLeaderTopic("t", rows),)
    request = offset_for_leader_epoch.OffsetForLeaderEpochRequest(-1, topics)
    found = client.ask(request, 4).topics[0].partitions[0]
    return None if found.error_code else (found.leader_epoch, found.end_offset)


def test_position_in_an_empty_partition_stays_valid() -> None:
    with EmbeddedBroker(kafka=True) as broker:
        with KafkaClient(broker.kafka_address or "") as client:
            client.create("t", config={"message.timestamp.after.max.ms": str(2**63 - 1)})
            topics = (
                list_offsets.ListOffsetsTopic("t", (list_offsets.ListOffsetsPartition(0, -1, -1),)),
            )
            answer = client.ask(list_offsets.ListOffsetsRequest(-1, 0, topics), 7)
            epoch = answer.topics[0].partitions[0].leader_epoch
        broker.restart()
        with KafkaClient(broker.kafka_address or "") as client:
            wait_until(lambda: end_of(client, epoch), "a leader")
            assert end_of(client, epoch) == (epoch, 0)
            batch = kafka.encode_record_batch([b"first"], base_timestamp_ms=4_000_000_000_000)
            assert not client.produce("t", batch).error_code
            assert end_of(client, epoch) == (epoch, 0)
            assert end_of(client, -1) == (-1, -1)
