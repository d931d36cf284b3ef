"""Producers write through one address to a real Kafka and to StreamBus."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_migrate.dual_write import dual_write
from streambus_protocol import kafka
from streambus_protocol.kafka.messages.produce import (
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)
from tests.migrate.real.programs import create, produce, read_all
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from streambus_broker.embedded import EmbeddedBroker
    from tests.migrate.cluster import MigrationRunner

pytestmark = pytest.mark.timeout(900)


def test_each_topic_of_request_gets_its_own_response(
    move: MigrationRunner, target: EmbeddedBroker, topic: str
) -> None:
    """Java's producer names many topics in a request, and Kafka answers in another order."""
    names = [f"{topic}-{number}" for number in range(8)]
    create(move.source, *names)
    for count, name in enumerate(names):
        produce(move.source, name, [b"v"] * count)
    move.move()
    batch = kafka.encode_record_batch([b"new"], base_timestamp_ms=1_700_000_000_000)
    data = (PartitionProduceData(0, batch),)
    topics = tuple(TopicProduceData(name, partition_data=data) for name in names)
    with (
        dual_write(str(move.plan), target.kafka_address or "") as address,
        KafkaClient(address) as client,
    ):
        answer = client.ask(ProduceRequest(None, -1, 30_000, topics), 9)
    offsets = [(each.name, each.partition_responses[0].base_offset) for each in answer.responses]
    assert offsets == [(name, count) for count, name in enumerate(names)]


def test_both_clusters_get_each_record_before_and_after_the_cutover(
    move: MigrationRunner, target: EmbeddedBroker, topic: str
) -> None:
    here = target.kafka_address or ""
    create(move.source, topic)
    move.move()
    values = [b"%d" % number for number in range(200)]
    with dual_write(str(move.plan), here) as address:
        produce(address, topic, values[:100], compression_type="zstd")
        wait_until(lambda: len(read_all(here, topic)) == 100)
    move.run("cutover", "--quiet", "0")
    with dual_write(str(move.plan), here) as address:
        produce(address, topic, values[100:], compression_type="lz4")
        wait_until(lambda: len(read_all(move.source, topic)) == 200)
    assert read_all(move.source, topic) == read_all(here, topic)
    assert [each.value for each in read_all(here, topic)] == values
