"""Retention immediately deleted records with timestamp -1, which means no timestamp in Kafka."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import kafka
from streambus_protocol.kafka.messages import list_offsets
from tests.broker.conftest import config_for
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


def batch_at(timestamp_ms: int) -> bytes:
    return kafka.encode_record_batch([b"value"], base_timestamp_ms=timestamp_ms)


def start_of(client: KafkaClient, topic: str, end: int) -> int:
    return int(client.fetch(topic, offset=end, wait_ms=0).log_start_offset)


def test_retention_counts_from_arrival(tmp_path: Path) -> None:
    config = config_for(tmp_path, kafka_listen="127.0.0.1:0", retention_check_ms=100)
    before_ms = int(time.time() * 1000)
    with EmbeddedBroker(config) as broker, KafkaClient(broker.kafka_address or "") as client:
        client.create("kept")
        client.create("brief", 1, {"retention.ms": "200"})
        for topic, timestamp_ms in (("kept", 0), ("kept", -1), ("kept", -1), ("brief", -1)):
            assert not client.produce(topic, batch_at(timestamp_ms)).error_code
        wait_until(lambda: start_of(client, "brief", 1) and start_of(client, "kept", 3))
        assert start_of(client, "kept", 3) == 1
        assert [one.timestamps_ms for one in client.read("kept", offset=1)] == [[-1], [-1]]
        rows = (list_offsets.ListOffsetsPartition(0, -1, before_ms),)
        topics = (list_offsets.ListOffsetsTopic("kept", rows),)
        found = client.ask(list_offsets.ListOffsetsRequest(-1, 0, topics), 7).topics[0]
        assert found.partitions[0].offset == 1
        assert found.partitions[0].timestamp >= before_ms
