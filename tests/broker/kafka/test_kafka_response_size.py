"""A small Kafka request could cause a response of gigabytes.

Each refused partition repeated the name of its topic, however long. That needed no grant.
Each repetition of a partition got the metadata of its committed offset.
Each record without a key got an error of its own.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import Codec, kafka
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages import alter_partition_reassignments as moves
from streambus_protocol.kafka.messages import (
    describe_producers,
    offset_commit,
    offset_fetch,
    produce,
)
from streambus_protocol.kafka.messages.find_coordinator import FindCoordinatorRequest
from tests.broker.conftest import config_for
from tests.broker.secured import Certificates
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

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


@pytest.mark.parametrize("version", [7, 8])
def test_an_offset_is_not_repeated(version: int) -> None:
    def ask(count: int) -> Any:
        if version == 7:
            topic = offset_fetch.OffsetFetchRequestTopic("t", (0,) * count)
            return client.ask(offset_fetch.OffsetFetchRequest("g", (topic,)), version)
        topics = (offset_fetch.OffsetFetchRequestTopics("t", partition_indexes=(0,)),)
        groups = (offset_fetch.OffsetFetchRequestGroup("g", topics=topics),) * count
        return client.ask(offset_fetch.OffsetFetchRequest(groups=groups), version).groups[0]

    offset = offset_commit.OffsetCommitRequestPartition(0, 1, committed_metadata="m" * 4_000)
    topic = offset_commit.OffsetCommitRequestTopic("t", partitions=(offset,))
    commit = offset_commit.OffsetCommitRequest("g", topics=(topic,))
    with EmbeddedBroker(kafka=True) as running, KafkaClient(running.kafka_address or "") as client:
        client.create("t")
        client.ask(FindCoordinatorRequest("g"), 2)
        wait_until(lambda: not client.ask(commit, 7).topics[0].partitions[0].error_code)
        assert ask(2).topics[0].partitions[0].metadata == offset.committed_metadata
        refused = ask(200)
    assert refused.error_code == KafkaErrorCode.INVALID_GROUP_ID  # as for repeated groups
    assert not any(one.metadata for topic in refused.topics for one in topic.partitions)


def test_only_the_first_records_without_a_key_are_named() -> None:
    batch = kafka.encode_record_batch([b""] * 20_000, base_timestamp_ms=1_000, codec=Codec.ZSTD)
    with EmbeddedBroker(kafka=True) as running, KafkaClient(running.kafka_address or "") as client:
        client.create("t", config={"cleanup.policy": "compact"})
        refused = client.produce("t", batch)
    assert refused.error_code == KafkaErrorCode.INVALID_RECORD
    assert [each.batch_index for each in refused.record_errors] == list(range(10_000))
