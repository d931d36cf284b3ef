"""Kafka's clients and StreamBus's own share topics; other protocols are disconnected."""

from __future__ import annotations

import contextlib
import random
import socket
import threading
import time
from typing import TYPE_CHECKING, Any

import pytest
from crc32c import crc32c

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Consumer, Producer
from streambus_protocol import Codec, HandshakeRequest, ProducerStamp, flatten_headers, kafka
from streambus_protocol.kafka import KafkaErrorCode as Code
from streambus_protocol.kafka.messages import (
    alter_configs,
    api_versions,
    create_topics,
    delete_records,
    delete_topics,
    describe_cluster,
    describe_configs,
    fetch,
    incremental_alter_configs,
    init_producer_id,
    list_offsets,
    metadata,
    produce,
)
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

NOW_MS = time.time_ns() // 1_000_000  # retention deletes older records


@pytest.fixture(scope="module")
def running() -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker(kafka=True) as broker:
        yield broker


@pytest.fixture
def client(running: EmbeddedBroker) -> Iterator[KafkaClient]:
    assert running.kafka_address is not None
    with KafkaClient(running.kafka_address) as connected:
        yield connected


@pytest.fixture
def topic(client: KafkaClient) -> str:
    name = f"topic-{random.SystemRandom().getrandbits(40):x}"
    client.create(name)
    return name


def batch(*values: bytes, **options: Any) -> bytes:
    return kafka.encode_record_batch(list(values), base_timestamp_ms=NOW_MS, **options)


# --- versions ------------------------------------------------------------------------------------


def test_unknown_version_of_api_versions_is_answered_in_version_0(client: KafkaClient) -> None:
    stream = bytearray(kafka.encode_request(api_versions.ApiVersionsRequest("a", "1"), 4, 7))
    stream[6:8] = (99).to_bytes(2, "big")
    client.socket.sendall(stream)
    kind = api_versions.ApiVersionsResponse
    answer = kafka.decode_response(kind, client.receive_frame(), 5)
    assert answer == (7, kind(Code.UNSUPPORTED_VERSION, (api_versions.ApiVersion(18, 0, 4),)))
    for version in range(5):
        response = client.ask(api_versions.ApiVersionsRequest("streambus", "1"), version)
        offered = {one.api_key: (one.min_version, one.max_version) for one in response.api_keys}
        assert offered[0] == (0, 13)  # or old librdkafka does not compress (KAFKA-18659)
        assert offered[1][1] >= 12  # or librdkafka 2.6.0 reads nothing


def test_every_offered_version_is_served(client: KafkaClient, topic: str) -> None:
    response = client.ask(api_versions.ApiVersionsRequest("streambus", "1"), 3)
    for key, low, high in response.api_keys:
        api = kafka.APIS[key]
        for version in range(max(low, api.version_min), high + 1):
            request: Any = api.request()
            if api.name == "Produce":
                request = request._replace(acks=1)  # acks=0 gets no response
            assert type(client.ask(request, version)) is api.response


# --- records -------------------------------------------------------------------------------------


@pytest.mark.parametrize("codec", Codec)
def test_both_kinds_of_client_read_the_same_records(
    running: EmbeddedBroker, client: KafkaClient, topic: str, codec: Codec
) -> None:
    value = b"a value that can be compressed " * 9
    sent = kafka.encode_record_batch(
        [value, None, b""],
        [None, b"k", b""],
        base_timestamp_ms=NOW_MS,
        timestamp_deltas=[0, 3, -5],
        flat_headers=[flatten_headers([("ü", b"1"), ("ü", None)]), None, None],
        codec=codec,
    )
    answer = client.produce(topic, sent)
    assert (answer.error_code, answer.base_offset) == (0, 0)
    with Producer(running.address) as producer:
        producer.send(topic, value, key=b"n", headers=[("x", b"y"), ("x", None)])
    with Consumer(running.address, topic, start="earliest") as consumer:
        records = consumer.poll(max_records=10, timeout=20)
        while len(records) < 4:
            records += consumer.poll(max_records=10, timeout=20)
    theirs = client.read(topic)
    assert theirs[0].header.codec == codec, "stored as it came"
    rows = [
        (offset, time_ms, key, value, headers)
        for one in theirs
        for offset, time_ms, key, value, headers in zip(
            one.offsets,
            one.timestamps_ms,
            one.keys or [None] * len(one.values),
            one.values,
            map(one.headers, range(len(one.values))),
            strict=True,
        )
    ]
    ours = [(one.offset, one.timestamp_ms, one.key, one.value, one.headers) for one in records]
    assert rows == ours
    assert [row[3] for row in rows] == [value, None, b"", value]


def test_producer_with_old_and_new_versions(client: KafkaClient, topic: str) -> None:
    for version in range(3, 12):
        assert client.produce(topic, batch(b"a", b"b"), version).base_offset == 2 * (version - 3)
    for version in range(4, 13):
        read = list(kafka.iterate_records(client.fetch(topic, version, offset=3).records))
        assert read[0].header.base_offset == 2, "a batch is given whole"
        assert read[-1].header.next_offset == 18


def test_batch_that_is_broken_inside_is_refused(client: KafkaClient, topic: str) -> None:
    good = batch(b"value")
    header = good[:21]
    assert client.produce(topic, good[:-1] + b"x").error_code == Code.CORRUPT_MESSAGE
    value_length_at = 66
    checked = good[21:value_length_at] + b"\x7e" + good[value_length_at + 1 :]
    broken = header[:17] + crc32c(checked).to_bytes(4, "big") + checked
    assert client.produce(topic, broken).error_code == Code.CORRUPT_MESSAGE
    assert client.produce(topic, good + good).error_code == Code.INVALID_RECORD
    assert client.produce(topic, b"").error_code == Code.INVALID_RECORD
    assert client.produce(topic, batch(random.Random(1).randbytes(1 << 21))).error_code == (
        Code.MESSAGE_TOO_LARGE
    )
    assert client.produce(topic, good).base_offset == 0, "nothing of that was stored"


def test_bad_batch_does_not_affect_other_batches(client: KafkaClient) -> None:
    client.create("several", 3)
    parts = (batch(b"a"), b"garbage" * 20, batch(b"c"))
    data = tuple(produce.PartitionProduceData(place, part) for place, part in enumerate(parts))
    request = produce.ProduceRequest(
        None, -1, 9000, (produce.TopicProduceData("several", partition_data=data),)
    )
    answers = client.ask(request, 9).responses[0].partition_responses
    assert [one.partition_index for one in answers] == [0, 1, 2]
    assert [bool(one.error_code) for one in answers] == [False, True, False]


def test_batch_without_acknowledgement_is_stored_or_ends_the_connection(
    client: KafkaClient, topic: str
) -> None:
    def send(name: str) -> None:
        part = produce.PartitionProduceData(0, batch(b"a"))
        data = produce.TopicProduceData(name, partition_data=(part,))
        request = produce.ProduceRequest(None, 0, 9000, (data,))
        client.socket.sendall(kafka.encode_request(request, 9, 1))

    send(topic)
    assert len(client.read(topic)) == 1, "the next answer is that of the next request"
    send("no such topic")
    with pytest.raises((ConnectionError, TimeoutError)):
        client.receive_frame()


def test_idempotent_producer(client: KafkaClient, topic: str) -> None:
    identity = client.ask(init_producer_id.InitProducerIdRequest(None, 1000), 4)

    def send(sequence: int, epoch: int = 0) -> Any:
        stamp = ProducerStamp(identity.producer_id, epoch, sequence)
        return client.produce(topic, batch(b"a", b"b", producer=stamp))

    assert [send(0).base_offset, send(2).base_offset, send(0).base_offset] == [0, 2, 0]
    assert send(9).error_code == Code.OUT_OF_ORDER_SEQUENCE_NUMBER
    request = init_producer_id.InitProducerIdRequest(None, 1000, identity.producer_id, 0)
    assert client.ask(request, 4)[2:4] == (identity.producer_id, 1)
    assert send(0, epoch=1).base_offset == 4
    assert send(4).error_code == Code.INVALID_PRODUCER_EPOCH


def test_expired_producer_continues_its_sequence(client: KafkaClient, topic: str) -> None:
    """Kafka takes any first sequence number of a producer that it does not know (KAFKA-5793)."""
    identity = client.ask(init_producer_id.InitProducerIdRequest(None, 1000), 4)
    stamp = ProducerStamp(identity.producer_id, 0, 1234)
    assert client.produce(topic, batch(b"a", producer=stamp)).error_code == 0
    earlier = client.produce(topic, batch(b"a", producer=ProducerStamp(identity.producer_id, 0, 0)))
    assert earlier.error_code == Code.OUT_OF_ORDER_SEQUENCE_NUMBER, "a duplicate counts as stored"


def test_second_batch_does_not_overtake_a_refused_first_one(client: KafkaClient) -> None:
    identity = client.ask(init_producer_id.InitProducerIdRequest(None, 1000), 4)
    first, second = (
        batch(b"a", producer=ProducerStamp(identity.producer_id, 0, n)) for n in (0, 1)
    )
    assert Code(client.produce("coming", first).error_code).retriable
    client.create("coming")
    assert client.produce("coming", second).error_code == Code.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert [client.produce("coming", each).base_offset for each in (first, second)] == [0, 1]


def test_first_request_may_be_a_large_batch(running: EmbeddedBroker, topic: str) -> None:
    assert running.kafka_address is not None
    with KafkaClient(running.kafka_address) as fresh:
        assert fresh.produce(topic, batch(bytes(900_000))).error_code == 0


def test_consumer_can_start_at_every_offset(client: KafkaClient, topic: str) -> None:
    for size in (1, 4, 2, 3):
        client.produce(topic, batch(*[b"a"] * size))
    for start in range(10):
        read = [offset for one in client.read(topic, start) for offset in one.offsets]
        assert read[read.index(start) :] == list(range(start, 10))


# --- order and waiting ---------------------------------------------------------------------------


def test_responses_are_in_request_order(client: KafkaClient, topic: str) -> None:
    partition = fetch.FetchPartition(0, partition_max_bytes=1000)
    # uvloop's timers count whole milliseconds, so the wait can end up to 1.5 ms early.
    wait = fetch.FetchRequest(
        max_wait_ms=302, min_bytes=1, topics=(fetch.FetchTopic(topic, partitions=(partition,)),)
    )
    began_s = time.monotonic()
    client.send(wait, 12)
    client.send(metadata.MetadataRequest(()), 12)
    client.send(describe_cluster.DescribeClusterRequest(), 1)
    assert type(client.receive()) is fetch.FetchResponse
    assert time.monotonic() - began_s >= 0.3
    assert type(client.receive()) is metadata.MetadataResponse
    assert type(client.receive()) is describe_cluster.DescribeClusterResponse


def test_hundreds_of_requests_at_once(client: KafkaClient, topic: str) -> None:
    for number in range(400):
        data = produce.PartitionProduceData(0, batch(b"%d" % number))
        part = produce.TopicProduceData(topic, partition_data=(data,))
        client.send(produce.ProduceRequest(None, -1, 9000, (part,)), 9)
    offsets = [client.receive().responses[0].partition_responses[0].base_offset for _ in range(400)]
    assert offsets == list(range(400))


def test_waiting_fetch_is_answered_by_a_native_record(
    running: EmbeddedBroker, client: KafkaClient, topic: str
) -> None:
    with Producer(running.address) as producer:
        timer = threading.Timer(0.1, producer.send, (topic, b"late"))
        timer.start()
        partition = client.fetch(topic, wait_ms=20_000)
        timer.join()
    (columns,) = kafka.iterate_records(partition.records)
    assert columns.values == [b"late"]


def test_fetch_beyond_the_end(client: KafkaClient, topic: str) -> None:
    assert not client.fetch(topic).records, "an empty partition is answered too"
    client.produce(topic, batch(b"a"))
    at_end = client.fetch(topic, offset=1)
    assert (at_end.error_code, at_end.high_watermark, bytes(at_end.records)) == (0, 1, b"")
    assert client.fetch(topic, offset=2).error_code == Code.OFFSET_OUT_OF_RANGE


# --- topics --------------------------------------------------------------------------------------


def test_topic_is_created_described_and_deleted(
    running: EmbeddedBroker, client: KafkaClient
) -> None:
    configs = tuple(
        create_topics.CreatableTopicConfig(name, value)
        for name, value in {"retention.ms": "5000", "segment.bytes": "1048576"}.items()
    )
    wanted = (
        create_topics.CreatableTopic("made", 2, -1, configs=configs),
        create_topics.CreatableTopic("bad", 1, 1, configs=(("no.such", "1"),)),  # type: ignore[arg-type]  # rows do
        create_topics.CreatableTopic("many", 1, 3),
    )
    made, bad, many = client.ask(create_topics.CreateTopicsRequest(wanted, 9000), 7).topics
    assert (made.error_code, made.num_partitions, made.replication_factor) == (0, 2, 1)
    assert (bad.error_code, many.error_code) == (
        Code.INVALID_CONFIG,
        Code.INVALID_REPLICATION_FACTOR,
    )
    with Admin(running.address) as admin:
        assert admin.describe_topic("made").config["retention_ms"] == "5000"

    by_id = metadata.MetadataRequestTopic(made.topic_id, None)
    (found,) = client.ask(metadata.MetadataRequest((by_id,)), 12).topics
    assert (found.name, len(found.partitions)) == ("made", 2)

    change = incremental_alter_configs.AlterConfigsResource(
        2, "made", (incremental_alter_configs.AlterableConfig("retention.ms", 1, None),)
    )
    request = incremental_alter_configs.IncrementalAlterConfigsRequest((change,))
    assert client.ask(request, 1).responses[0].error_code == 0
    resource = describe_configs.DescribeConfigsResource(2, "made", ("retention.ms",))
    (described,) = client.ask(describe_configs.DescribeConfigsRequest((resource,)), 4).results
    assert [(one.name, one.value) for one in described.configs] == [("retention.ms", "604800000")]

    rows = (alter_configs.AlterableConfig("max.message.bytes", "5000"),)
    replaced = (alter_configs.AlterConfigsResource(2, "made", rows),)
    answers = client.ask(alter_configs.AlterConfigsRequest(replaced), 2).responses
    assert [one.error_code for one in answers] == [0]
    with Admin(running.address) as admin:
        config = admin.describe_topic("made").config
        assert (config["max_message_bytes"], config["retention_ms"]) == ("5000", "604800000")

    state = delete_topics.DeleteTopicState(None, made.topic_id)
    for count, code in ((2, Code.INVALID_REQUEST), (1, 0), (1, Code.UNKNOWN_TOPIC_ID)):
        response = client.ask(delete_topics.DeleteTopicsRequest((state,) * count, (), 9000), 6)
        assert [one.error_code for one in response.responses] == [code]


def test_topics_are_created_on_first_use_unless_the_client_forbids_it(client: KafkaClient) -> None:
    def ask(name: str, *, create: bool) -> Any:
        topics = (metadata.MetadataRequestTopic(name=name),)
        return client.ask(metadata.MetadataRequest(topics, create), 12).topics[0].error_code

    assert ask("on-demand", create=False) == Code.UNKNOWN_TOPIC_OR_PARTITION
    assert ask("on-demand", create=True) == 0
    assert ask("on-demand", create=False) == 0


def test_topic_can_be_used_as_soon_as_it_is_created(client: KafkaClient) -> None:
    for number in range(200):
        name, is_automatic = f"at-once-{number}", bool(number % 2)
        if not is_automatic:
            wanted = create_topics.CreatableTopic(name, 1, 1)
            client.ask(create_topics.CreateTopicsRequest((wanted,), 60_000), 7)
        topics = (metadata.MetadataRequestTopic(name=name),)
        [found] = client.ask(metadata.MetadataRequest(topics, is_automatic), 12).topics
        if not (is_automatic and found.error_code):  # a slow creation says so
            assert client.produce(name, batch(b"a"), acks=1).error_code == 0
            assert client.fetch(name).high_watermark == 1


def test_deletion_inside_a_batch_survives_a_restart() -> None:
    with EmbeddedBroker(kafka=True) as broker:
        assert broker.kafka_address is not None
        with KafkaClient(broker.kafka_address) as client:
            client.create("t")
            client.produce("t", batch(b"a", b"b"))
            rows = (delete_records.DeleteRecordsPartition(0, 1),)
            topics = (delete_records.DeleteRecordsTopic("t", rows),)
            client.ask(delete_records.DeleteRecordsRequest(topics, 60_000), 2)
        broker.restart()
        with Consumer(broker.address, "t", start="earliest") as consumer:
            assert [record.value for record in consumer.poll(timeout=60)] == [b"b"]


def test_offsets_by_time(client: KafkaClient, topic: str) -> None:
    def find(timestamp_ms: int) -> tuple[int, int]:
        partition = list_offsets.ListOffsetsPartition(0, -1, timestamp_ms)
        topics = (list_offsets.ListOffsetsTopic(topic, (partition,)),)
        answer = client.ask(list_offsets.ListOffsetsRequest(-1, 0, topics), 7)
        found = answer.topics[0].partitions[0]
        assert found.error_code == 0
        return found.offset, found.timestamp

    assert find(0) == (-1, -1)
    client.produce(topic, batch(b"a", b"b", b"c", timestamp_deltas=[0, 100, 50]))
    assert find(NOW_MS + 1) == (1, NOW_MS + 100)
    times = (-2, -1, -3, 0, NOW_MS + 1, NOW_MS + 101)
    assert [find(one)[0] for one in times] == [0, 3, 1, 0, 1, -1]


def test_records_before_an_offset_are_deleted(client: KafkaClient, topic: str) -> None:
    for _ in range(5):
        client.produce(topic, batch(b"a", b"b"))

    def delete(offset: int, name: str = topic) -> tuple[int, int]:
        rows = (delete_records.DeleteRecordsPartition(0, offset),)
        topics = (delete_records.DeleteRecordsTopic(name, rows),)
        (answer,) = client.ask(delete_records.DeleteRecordsRequest(topics, 9000), 2).topics
        _, start, code = answer.partitions[0]
        return start, code

    assert delete(5) == (5, 0), "also in the middle of a batch"
    assert client.fetch(topic, offset=4).error_code == Code.OFFSET_OUT_OF_RANGE
    assert [one.header.base_offset for one in client.read(topic, offset=5)] == [4, 6, 8]
    assert delete(11) == (-1, Code.OFFSET_OUT_OF_RANGE)
    assert delete(-1) == (10, 0)
    assert delete(0, "__consumer_offsets") == (-1, Code.INVALID_REQUEST)
    assert client.produce(topic, batch(b"c")).base_offset == 10


# --- other protocols -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    "stream",
    [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(50),
        b"\xff\xf0\x00\x01",
        b"\0\0\0\x0c\0\0\0\0\0\0\0\1\0\0\0\0",  # Produce 0: offered, never served
        b"\0\0\0\x0c\x7f\0\0\0\0\0\0\1\xff\xff\0\0",  # no such API
        b"\0\0\0\x0c\0\3\0\x0c\0\0\0\1\xff\xff\xff\xff",  # cut short
        bytes(range(256)) * 20,
    ],
)
def test_unknown_protocol_is_disconnected(
    running: EmbeddedBroker, client: KafkaClient, stream: bytes
) -> None:
    assert running.kafka_address is not None
    host, _, port = running.kafka_address.rpartition(":")
    with socket.create_connection((host, int(port)), 20) as peer:
        peer.sendall(stream)
        with contextlib.suppress(ConnectionResetError):
            assert peer.recv(100) == b""
    assert client.ask(describe_cluster.DescribeClusterRequest(), 0).controller_id == 1


def test_native_client_on_the_wrong_port_is_closed(running: EmbeddedBroker) -> None:
    assert running.kafka_address is not None
    with RawClient(running.kafka_address, handshake=False) as peer:
        peer.send(HandshakeRequest("native", "0", None))
        with contextlib.suppress(ConnectionResetError):
            assert peer.socket.recv(100) == b""


# --- settings ------------------------------------------------------------------------------------


def test_there_is_no_separate_port_by_default(tmp_path: Path) -> None:
    with EmbeddedBroker(config_for(tmp_path)) as broker:
        assert broker.kafka_address == broker.address


def test_kafka_clients_receive_the_advertised_address(tmp_path: Path) -> None:
    config = config_for(tmp_path, kafka_listen="127.0.0.1:0", kafka_advertise="kafka.example:9094")
    with EmbeddedBroker(config) as broker:
        assert broker.kafka_address is not None
        with KafkaClient(broker.kafka_address) as client:
            (known,) = client.ask(metadata.MetadataRequest(()), 12).brokers
            assert (known.host, known.port) == ("kafka.example", 9094)
            broker.restart()
        with KafkaClient(broker.kafka_address) as client:
            wait_until(lambda: client.ask(metadata.MetadataRequest(()), 12).brokers)


# --- compaction ----------------------------------------------------------------------------------


def test_compacted_topic_is_read_to_its_end(tmp_path: Path) -> None:
    """Kafka clients skip compaction gaps, and reach the last record."""
    config = config_for(
        tmp_path,
        kafka_listen="127.0.0.1:0",
        retention_check_ms=20,
        tail_cache_bytes=0,  # which has the newest batches as they were
    )
    with EmbeddedBroker(config) as broker:
        assert broker.kafka_address is not None
        with KafkaClient(broker.kafka_address) as client:
            configs = tuple(
                create_topics.CreatableTopicConfig(name, value)
                for name, value in {
                    "cleanup.policy": "compact",
                    "max.compaction.lag.ms": "1",
                }.items()
            )
            wanted = create_topics.CreatableTopic("state", 1, 1, configs=configs)
            client.ask(create_topics.CreateTopicsRequest((wanted,), 9000), 7)
            assert client.produce("state", batch(b"no key")).error_code == Code.INVALID_RECORD
            for number in range(300):
                keys = [b"%d" % (number % 3), b"%d" % (number % 5)]
                sent = kafka.encode_record_batch(
                    [b"%d" % number] * 2, keys, base_timestamp_ms=NOW_MS, codec=Codec.LZ4
                )
                assert client.produce("state", sent).error_code == 0

            def is_clean() -> bool:
                rows = [one for one in client.read("state") if not one.header.flags]
                return sum(len(one.values) for one in rows) < 100

            wait_until(is_clean)
            end = client.fetch("state").high_watermark
            read = client.read("state")
            last = {
                key: value
                for one in read
                if not one.header.flags
                for key, value in zip(one.keys or (), one.values, strict=True)
            }
            assert last == {b"%d" % key: b"%d" % (295 + key) for key in range(5)} | {
                b"%d" % key: b"%d" % (297 + key) for key in range(3)
            }
            assert read[-1].offsets[-1] + 1 == end == 600
            assert not any(one.header.flags for one in read), "no control batch"
