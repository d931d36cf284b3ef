"""The codec talks to Apache Kafka itself, and reads what Kafka's own programs have written."""

from __future__ import annotations

import subprocess
import time
from typing import TYPE_CHECKING

import pytest

from streambus_protocol import Codec, flatten_headers, kafka
from streambus_protocol.kafka.messages.api_versions import ApiVersionsRequest, ApiVersionsResponse
from streambus_protocol.kafka.messages.metadata import MetadataRequest
from tests.support.kafka import KafkaMissingError, jars, kafka_tests_enabled, running_kafka
from tests.support.kafka_client import KafkaClient

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.skipif(
    not kafka_tests_enabled(), reason="hatch run kafka:test starts a Kafka"
)


@pytest.fixture(scope="module")
def connection(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KafkaClient]:
    try:
        with (
            running_kafka(tmp_path_factory.mktemp("kafka")) as address,
            KafkaClient(address) as opened,
        ):
            yield opened
    except KafkaMissingError as missing:
        pytest.skip(str(missing))


@pytest.mark.timeout(300)
def test_versions_match_kafka(connection: KafkaClient) -> None:
    for version in range(6):
        response = connection.ask(ApiVersionsRequest("streambus", "0.1"), version)
        assert response.error_code == 0
        offered = {one.api_key: (one.min_version, one.max_version) for one in response.api_keys}
        for api in kafka.APIS.values():
            first = 0 if api.name == "Produce" else api.version_min  # KAFKA-18659: a white lie
            assert offered[api.key][0] == first, api
            assert offered[api.key][1] <= api.version_max, api


@pytest.mark.timeout(300)
def test_unknown_version_is_answered_in_version_0(connection: KafkaClient) -> None:
    stream = bytearray(kafka.encode_request(ApiVersionsRequest("a", "1"), 5, 1))
    stream[6:8] = (99).to_bytes(2, "big")
    connection.socket.sendall(stream)
    answer = kafka.decode_response(ApiVersionsResponse, connection.receive_frame(), 5).message
    assert answer.error_code == kafka.KafkaErrorCode.UNSUPPORTED_VERSION
    assert [one.api_key for one in answer.api_keys] == [18]


@pytest.mark.timeout(300)
def test_kafka_ignores_trailing_request_bytes(connection: KafkaClient) -> None:
    assert connection.ask(MetadataRequest(()), 12, behind=b"more").brokers[0].node_id == 1


@pytest.mark.timeout(300)
def test_every_version_of_produce_and_fetch(connection: KafkaClient) -> None:
    connection.create("versions")
    flat = [flatten_headers([("a", b"1"), ("a", None)]), None]
    for version in range(3, 13):
        batch = kafka.encode_record_batch(
            [b"%d" % version, None],
            [None, b"key"],
            base_timestamp_ms=1_700_000_000_000,
            timestamp_deltas=[0, 5],
            flat_headers=flat,
            codec=Codec.GZIP,
        )
        answer = connection.produce("versions", batch, version)
        assert (answer.error_code, answer.base_offset) == (0, 2 * (version - 3))
    for version in range(4, 13):
        partition = connection.fetch("versions", version)
        read = list(kafka.iterate_records(partition.records))
        assert [one.values for one in read] == [[b"%d" % sent, None] for sent in range(3, 13)]
        assert read[1].flat_headers == flat
        assert list(read[1].offsets) == [2, 3]
        assert partition.high_watermark == 20


@pytest.mark.timeout(300)
@pytest.mark.parametrize("codec", Codec)
def test_compression_is_understood_both_ways(connection: KafkaClient, codec: Codec) -> None:
    topic = f"codec-{codec.name.lower()}"
    connection.create(topic)
    values: list[bytes | None] = [b"line %d of a text that repeats itself" % n for n in range(500)]
    now_ms = time.time_ns() // 1_000_000  # an old record would end its segment, and the fetch
    batch = kafka.encode_record_batch(values, base_timestamp_ms=now_ms, codec=codec)
    assert connection.produce(topic, batch).error_code == 0
    host, port = connection.socket.getpeername()
    done = subprocess.run(
        [
            *("java", "-XX:TieredStopAtLevel=1", "-cp", f"{jars()}/*"),
            "org.apache.kafka.tools.ConsoleProducer",
            *("--bootstrap-server", f"{host}:{port}", "--topic", topic),
            *("--compression-codec", codec.name.lower()),
        ],
        input=b"".join(value + b"\n" for value in values if value),
        capture_output=True,
        check=False,
    )
    print(done.stdout, done.stderr.decode())
    assert done.returncode == 0
    read = connection.read(topic)
    assert {one.header.codec for one in read[1:]} == {codec}
    assert [value for one in read for value in one.values] == values * 2
