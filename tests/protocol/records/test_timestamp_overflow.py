"""A topic with its own codec answered a timestamp beyond 64 bits with an internal error."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol.kafka import KafkaErrorCode as Code
from tests.broker.conftest import config_for
from tests.broker.kafka.test_kafka_compaction import ANY_TIMESTAMP, batch_of
from tests.support.kafka_client import KafkaClient

if TYPE_CHECKING:
    from pathlib import Path


@pytest.mark.parametrize(
    ("checks", "code"), [(True, Code.CORRUPT_MESSAGE), (False, Code.INVALID_REQUEST)]
)
def test_timestamp_overflow_rejects_batch(tmp_path: Path, checks: bool, code: Code) -> None:
    config = config_for(tmp_path, kafka_listen="127.0.0.1:0", kafka_check_records=checks)
    with EmbeddedBroker(config) as broker, KafkaClient(broker.kafka_address or "") as client:
        client.create("t", 1, {"compression.type": "zstd", **ANY_TIMESTAMP})
        refused = client.produce("t", batch_of(2**63 - 1, 5, 1))
        assert refused.error_code == code
        assert "64 bits" in refused.error_message
