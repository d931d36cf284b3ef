"""Kafka's requests with acks=0 waited for a turn, and were lost if their TLS client closed."""

from __future__ import annotations

import contextlib
import ssl
from typing import TYPE_CHECKING

from streambus_broker.embedded import EmbeddedBroker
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

REQUESTS = 130


def test_all_records_are_stored(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path / "certificates")
    config = config_for(
        tmp_path / "data", security=certificates.broker(1), kafka_listen="127.0.0.1:0"
    )
    tls = certificates.user("admin").context()
    batch = kafka.encode_record_batch([b"v"], base_timestamp_ms=1_790_000_000_000)
    data = TopicProduceData("t", partition_data=(PartitionProduceData(0, batch),))
    request = kafka.encode_request(ProduceRequest(None, 0, 1_000, (data,)), 7, 1, "")
    with EmbeddedBroker(config) as running, KafkaClient(running.kafka_address or "", tls) as reader:
        reader.create("t", config={"retention.ms": "-1"})
        with KafkaClient(running.kafka_address or "", tls) as writer:
            writer.fetch("t", wait_ms=0)
            assert isinstance(writer.socket, ssl.SSLSocket)
            writer.socket.sendall(request * REQUESTS)
            with contextlib.suppress(OSError):
                writer.socket.unwrap()
        wait_until(lambda: reader.fetch("t", wait_ms=0).high_watermark == REQUESTS)
