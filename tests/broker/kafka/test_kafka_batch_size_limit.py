"""The size limit counted the stored header, which is longer than the one that Kafka's clients send.

A producer that filled its batches up to ``max.message.bytes`` was refused.
"""

from __future__ import annotations

import time

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import kafka
from streambus_protocol.kafka import KafkaErrorCode
from tests.support.kafka_client import KafkaClient


def batch_of(size: int) -> bytes:
    now_ms = time.time_ns() // 1_000_000
    excess = len(kafka.encode_record_batch([bytes(size)], base_timestamp_ms=now_ms)) - size
    batch = kafka.encode_record_batch([bytes(size - excess)], base_timestamp_ms=now_ms)
    assert len(batch) == size
    return batch


@pytest.mark.parametrize("limit", [2_000, 1_000_000])
def test_the_limit_counts_the_bytes_that_were_sent(limit: int) -> None:
    with EmbeddedBroker(kafka=True) as broker:
        assert broker.kafka_address is not None
        with KafkaClient(broker.kafka_address) as client:
            client.create("t", config={"max.message.bytes": str(limit)})
            for offset in range(2):  # the second small batch takes a fast path
                assert client.produce("t", batch_of(limit)).base_offset == offset
            refused = client.produce("t", batch_of(limit + 1))
            assert refused.error_code == KafkaErrorCode.MESSAGE_TOO_LARGE
            assert str(limit + 1) in refused.error_message.replace(",", "")
            assert len(client.fetch("t", offset=1).records) == limit
