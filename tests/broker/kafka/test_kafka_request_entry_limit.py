"""One request could name millions of partitions or tagged fields, and held the broker for long."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker import BrokerConfig
from streambus_broker.embedded import EmbeddedBroker
from streambus_protocol import kafka
from streambus_protocol.kafka.messages import describe_log_dirs, fetch, list_offsets, metadata
from tests.broker.conftest import config_for
from tests.support.kafka_client import KafkaClient

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

TOO_MANY = 100_001
PLAIN = kafka.encode_request(metadata.MetadataRequest(()), 9, 1, "")[4:]
HEADER_TAGS_AT = 10


def tags(count: int) -> bytes:
    return kafka.write_varint(count) + b"\x05\x00" * count


def numbers() -> bytes:
    topic = describe_log_dirs.DescribableLogDirTopic("t", tuple(range(TOO_MANY)))
    return kafka.encode_request(describe_log_dirs.DescribeLogDirsRequest((topic,)), 4, 1, "")[4:]


def structures() -> bytes:
    partitions = tuple(map(list_offsets.ListOffsetsPartition, range(TOO_MANY)))
    request = list_offsets.ListOffsetsRequest(
        topics=(list_offsets.ListOffsetsTopic("t", partitions),)
    )
    return kafka.encode_request(request, 6, 1, "")[4:]


def is_answered(running: EmbeddedBroker, frame: bytes) -> bool:
    with KafkaClient(running.kafka_address or "") as client:
        client.fetch("t", wait_ms=0)  # large frames are taken from now on
        client.socket.sendall(len(frame).to_bytes(4) + frame)
        return bool(client.socket.recv(1))


@pytest.mark.parametrize("kind", ["numbers", "structures", "tags", "tags of the header"])
def test_too_many_entries_close_the_connection(kind: str) -> None:
    frames: dict[str, Callable[[], bytes]] = {
        "numbers": numbers,
        "structures": structures,
        "tags": lambda: PLAIN[:-1] + tags(TOO_MANY),
        "tags of the header": lambda: (
            PLAIN[:HEADER_TAGS_AT] + tags(TOO_MANY) + PLAIN[HEADER_TAGS_AT + 1 :]
        ),
    }
    with EmbeddedBroker(kafka=True) as running:
        assert is_answered(running, PLAIN[:-1] + tags(200))
        assert not is_answered(running, frames[kind]())


def test_a_fetch_may_name_each_partition_and_its_topic_but_not_many_more() -> None:
    """A fetch of 99,000 partitions held the broker for seconds."""

    def fetch_of(count: int) -> bytes:
        topic = fetch.FetchTopic("t", partitions=tuple(map(fetch.FetchPartition, range(count))))
        return kafka.encode_request(fetch.FetchRequest(topics=(topic,)), 4, 1, "")[4:]

    with EmbeddedBroker(kafka=True) as running:
        assert is_answered(running, fetch_of(2 * BrokerConfig().partitions_max))
        assert not is_answered(running, fetch_of(TOO_MANY // 2))


def test_a_larger_cluster_allows_more(tmp_path: Path) -> None:
    config = config_for(tmp_path, kafka_listen="127.0.0.1:0", partitions_max=30_000)
    with EmbeddedBroker(config) as running:
        assert is_answered(running, numbers())


def test_the_replicas_in_a_response_do_not_count() -> None:
    partition = metadata.MetadataResponsePartition(replica_nodes=(1, 2, 3))
    response = metadata.MetadataResponse(
        topics=(metadata.MetadataResponseTopic(name="t", partitions=(partition,)),)
    )
    body = kafka.encode_message(response, 9)
    assert kafka.decode_message(metadata.MetadataResponse, body, 9, entries_max=2) == response
