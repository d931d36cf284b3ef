"""The time limits for frames and silence ran while the broker did not read, because of a quota.

The broker closed the connection, and a producer with acks=0 lost the records that waited.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin
from streambus_protocol import kafka
from streambus_protocol.kafka.messages.produce import (
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path


def request_of(size_bytes: int) -> bytes:
    batch = kafka.encode_record_batch([bytes(size_bytes)], base_timestamp_ms=1_000)
    data = TopicProduceData("t", partition_data=(PartitionProduceData(0, batch),))
    return kafka.encode_request(ProduceRequest(None, 0, 1_000, (data,)), 7, 1, "")


@pytest.mark.parametrize("limit", ["frame_timeout", "idle_timeout"])
def test_all_records_are_stored(tmp_path: Path, limit: str) -> None:
    settings: dict[str, Any] = {f"{limit}_ms": 2_000}
    certificates = Certificates(tmp_path / "certificates")
    config = config_for(
        tmp_path / "data",
        security=certificates.broker(1),
        kafka_listen="127.0.0.1:0",
        **settings,
    )
    with EmbeddedBroker(config) as running:
        assert running.broker is not None
        node = running.broker.node
        with Admin(running.address, security=certificates.user("admin")) as admin:
            admin.create_topic("t", partitions=1, config={"retention_ms": "-1"})
            admin.alter_grants("bob", add=["write t"])
            admin.alter_quota("bob", {"bytes_in_per_s": 2_000})
        with KafkaClient(running.kafka_address or "", certificates.user("bob").context()) as writer:
            last = request_of(1)
            writer.socket.sendall(request_of(10_000) + last[:20])  # a pause of four seconds
            wait_until(lambda: node.server.quota_pauses > 0)
            writer.socket.sendall(last[20:])
            log, closed_for = node.logs["t", 0], node.server.close_counts
            wait_until(lambda: log.next_offset == 2 or limit in closed_for)
            assert log.next_offset == 2
