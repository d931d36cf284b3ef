"""A small request of Kafka's asked for an answer of gigabytes.

Each refused partition repeated the name of its topic, however long. That needed no grant.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol.kafka.messages import alter_partition_reassignments as moves
from streambus_protocol.kafka.messages import describe_producers, produce
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates
from tests.support.kafka_client import KafkaClient

if TYPE_CHECKING:
    from pathlib import Path

NAME, NUMBERS = "t" * 10_000, tuple(range(200))
BATCHES = produce.TopicProduceData(
    NAME, partition_data=tuple(map(produce.PartitionProduceData, NUMBERS))
)
MOVES = moves.ReassignableTopic(NAME, tuple(map(moves.ReassignablePartition, NUMBERS)))
PRODUCERS = describe_producers.TopicRequest(NAME, NUMBERS)


@pytest.mark.parametrize(
    ("user", "message", "version"),
    [
        ("nobody", produce.ProduceRequest(None, 1, 1_000, (BATCHES,)), 9),
        ("nobody", describe_producers.DescribeProducersRequest((PRODUCERS,)), 0),
        ("admin", moves.AlterPartitionReassignmentsRequest(topics=(MOVES,)), 0),
    ],
)
def test_a_long_name_is_not_repeated(tmp_path: Path, user: str, message: Any, version: int) -> None:
    certificates = Certificates(tmp_path / "certificates")
    config = config_for(
        tmp_path / "data", security=certificates.broker(1), kafka_listen="127.0.0.1:0"
    )
    tls = certificates.user(user).context()
    with EmbeddedBroker(config) as running, KafkaClient(running.kafka_address or "", tls) as client:
        client.send(message, version)
        assert len(NAME) < len(client.receive_frame()) < len(NUMBERS) * 1_000
