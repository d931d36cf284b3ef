"""Typical programs that use third-party clients, run against the Kafka listener."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from typing import TYPE_CHECKING, Any

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Producer
from tests.support.kafka import KafkaMissingError, jars, needs_toolchains

if TYPE_CHECKING:
    from collections.abc import Iterator

COUNT = 1000
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]


@pytest.fixture(scope="module")
def running() -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker(kafka=True) as broker:
        yield broker


@pytest.fixture(scope="module")
def address(running: EmbeddedBroker) -> str:
    assert running.kafka_address is not None
    return running.kafka_address


def run(*command: str, text: str = "") -> str:
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-2000:]
    return done.stdout


def java(program: str, *arguments: str, text: str = "") -> str:
    """Run one of Kafka's own tools."""
    try:
        classes = f"{jars()}/*"
    except KafkaMissingError as missing:
        pytest.skip(str(missing))
    quiet = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
    command = ("java", "-XX:TieredStopAtLevel=1", quiet, "-cp", classes)
    return run(*command, f"org.apache.kafka.tools.{program}", *arguments, text=text)


@pytest.mark.skipif(shutil.which("kcat") is None, reason="kcat is not installed")
def test_kcat(address: str) -> None:
    run("kcat", "-b", address, "-P", "-t", "kcat", "-K:", text="a:1\nb:2\nc:3\n")
    read = run("kcat", "-b", address, "-C", "-t", "kcat", "-e", "-q", "-f", "%k=%s@%o ")
    assert read == "a=1@0 b=2@1 c=3@2 "
    assert 'topic "kcat" with 1 partitions' in run("kcat", "-b", address, "-L")


@pytest.mark.parametrize("codec", CODECS)
def test_confluent_kafka(address: str, codec: str) -> None:
    confluent = pytest.importorskip("confluent_kafka")
    admin = pytest.importorskip("confluent_kafka.admin")
    topic = f"confluent-{codec}"
    client = admin.AdminClient({"bootstrap.servers": address})
    client.create_topics([admin.NewTopic(topic, 2, 1)])[topic].result(30)
    producer = confluent.Producer(
        {"bootstrap.servers": address, "compression.type": codec, "enable.idempotence": True}
    )
    errors: list[Any] = []
    for number in range(COUNT):
        producer.produce(
            topic, b"%d" % number, b"k%d" % number, headers=[("h", b"v")],
            on_delivery=lambda error, _: errors.append(error),
        )  # fmt: skip
    assert producer.flush(60) == 0
    assert errors == [None] * COUNT
    settings = {"bootstrap.servers": address, "group.id": topic, "auto.offset.reset": "earliest"}
    settings["group.protocol"] = "consumer" if codec == "none" else "classic"
    consumers = [confluent.Consumer(settings) for _ in range(2)]
    found: list[Any] = []
    for consumer in consumers:
        consumer.subscribe([topic])
    while len(found) < COUNT:
        for consumer in consumers:
            found += consumer.consume(COUNT, 0.2)
    for consumer in consumers:
        consumer.close()
    assert len(found) == COUNT, "each record went to one of them"
    assert {one.value() for one in found} == {b"%d" % number for number in range(COUNT)}
    assert {tuple(one.headers()) for one in found} == {(("h", b"v"),)}


@pytest.mark.filterwarnings("ignore:(open|read)_text is deprecated")
def test_kafka_python(address: str) -> None:
    library = pytest.importorskip("kafka")
    producer = library.KafkaProducer(bootstrap_servers=address)
    sent = [producer.send("kafka-python", b"%d" % number) for number in range(COUNT)]
    assert [one.get(60).offset for one in sent] == list(range(COUNT))
    producer.close()
    consumer = library.KafkaConsumer(bootstrap_servers=address)
    partition = library.TopicPartition("kafka-python", 0)
    consumer.assign([partition])
    consumer.seek_to_beginning()
    assert [next(consumer).value for _ in range(COUNT)] == [b"%d" % one for one in range(COUNT)]
    assert consumer.end_offsets([partition]) == {partition: COUNT}
    assert consumer.offsets_for_times({partition: 0})[partition].offset == 0
    consumer.close()
    for count in (COUNT, 0):  # the second run resumes where the first stopped
        member = library.KafkaConsumer(
            "kafka-python", group_id="readers", bootstrap_servers=address,
            auto_offset_reset="earliest", consumer_timeout_ms=30_000 if count else 3000,
        )  # fmt: skip
        read = [next(member) for _ in range(count)] or list(member)
        assert len(read) == count
        member.close()


def test_aiokafka(address: str) -> None:
    library = pytest.importorskip("aiokafka")

    async def talk() -> None:
        async with library.AIOKafkaProducer(
            bootstrap_servers=address, enable_idempotence=True
        ) as producer:
            for number in range(COUNT):
                await producer.send("aiokafka", b"%d" % number)
        consumer = library.AIOKafkaConsumer(
            "aiokafka", group_id="aio", bootstrap_servers=address, auto_offset_reset="earliest"
        )
        await consumer.start()
        read = [(await consumer.getone()).value for _ in range(COUNT)]
        assert read == [b"%d" % number for number in range(COUNT)]
        await consumer.stop()

    asyncio.run(talk())


@needs_toolchains
def test_java_reads_native_records_of_each_codec(running: EmbeddedBroker, address: str) -> None:
    line = b"a line that can be made smaller " * 20
    codecs: tuple[Any, ...] = ("none", "gzip", "snappy", "lz4", "zstd")
    for codec in codecs:
        with Producer(running.address, compression=codec) as producer:
            producer.send("native", line + codec.encode())
    read = java(
        "consumer.ConsoleConsumer", "--bootstrap-server", address, "--topic", "native",
        "--partition", "0", "--offset", "earliest", "--max-messages", str(len(codecs)),
    )  # fmt: skip
    assert [each.split()[-1] for each in read.splitlines()] == list(codecs)


@needs_toolchains
def test_tools_of_kafka(address: str) -> None:
    server = ("--bootstrap-server", address)
    java("TopicCommand", *server, "--create", "--topic", "tools", "--partitions", "1")
    assert "PartitionCount: 1" in java("TopicCommand", *server, "--describe", "--topic", "tools")
    java("ConsoleProducer", *server, "--topic", "tools", text="x\ny\nz\n")
    read = java(
        "consumer.ConsoleConsumer", *server, "--topic", "tools", "--partition", "0",
        "--offset", "earliest", "--max-messages", "3",
    )  # fmt: skip
    assert read == "x\ny\nz\n"
    member = ("--topic", "tools", "--from-beginning", "--max-messages", "3")
    assert java("consumer.ConsoleConsumer", *server, *member, "--group", "tools") == "x\ny\nz\n"
    newer = (*member, "--group", "newer", "--command-property", "group.protocol=consumer")
    assert java("consumer.ConsoleConsumer", *server, *newer) == "x\ny\nz\n"
    command = "consumer.group.ConsumerGroupCommand"
    described = java(command, *server, "--describe", "--group", "tools")
    assert described.split()[9:15] == ["tools", "tools", "0", "3", "3", "0"]
    java(command, *server, "--delete", "--group", "tools")
    sent = java("VerifiableProducer", *server, "--topic", "tools", "--max-messages", "100")
    assert '"acked":100' in sent
    assert java("GetOffsetShell", *server, "--topic", "tools") == "tools:0:103\n"
    entity = ("--entity-type", "topics", "--entity-name", "tools")
    java("ConfigCommand", *server, *entity, "--alter", "--add-config", "retention.ms=123456")
    assert "retention.ms=123456" in java("ConfigCommand", *server, *entity, "--describe")
    java("TopicCommand", *server, "--delete", "--topic", "tools")
    assert "tools" not in java("TopicCommand", *server, "--list").split()
