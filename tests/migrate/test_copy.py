"""Copying topics between clusters; the source is a StreamBus broker's Kafka port."""

from __future__ import annotations

import json
import threading
import time
from subprocess import PIPE, Popen
from typing import TYPE_CHECKING

import pytest

from streambus_client import Admin, Consumer, Importer, Record, TopicPartition
from streambus_migrate.checking.report import report_checksum
from streambus_protocol import Codec, iterate_batches, kafka
from streambus_protocol.kafka.messages.api_versions import ApiVersionsRequest
from streambus_protocol.kafka.messages.delete_records import (
    DeleteRecordsPartition,
    DeleteRecordsRequest,
    DeleteRecordsTopic,
)
from tests.migrate.cluster import COMMAND, MigrationRunner, fill
from tests.support.slices import sliced

if TYPE_CHECKING:
    from streambus_broker.embedded import EmbeddedBroker
    from tests.support.kafka_client import KafkaClient

pytest.importorskip("crc32c", reason="the extra 'kafka' is not installed")


def test_all_record_fields_are_copied(
    source: EmbeddedBroker, target: EmbeddedBroker, client: KafkaClient, move: MigrationRunner
) -> None:
    with Admin(source.address) as admin:
        admin.create_topic(
            "orders", partitions=2, config={"retention_ms": -1, "max_message_bytes": 12_000_000}
        )
        admin.create_topic("a.b_c-" + "d" * 243, partitions=1, config={"cleanup_policy": "compact"})
        admin.create_topic("empty", partitions=3)
    for codec in Codec:
        fill(client, "orders", 0, b"x" * 200, None, b"", codec=codec, timestamp_deltas=[0, -99, 7])
    fill(client, "orders", 1, b"y" * 10_000_000)
    move.move()
    report = move.verify()
    assert report["holds"]
    assert report["whole"]
    assert report["records"] == 16
    assert report["seal"] == report_checksum(report)
    with Admin(target.address) as admin:
        found = admin.describe_topic("orders")
        assert found.config["retention_ms"] == "-1"
        assert found.config["imported_from"].startswith("kafka:")
        assert len(admin.describe_topic("empty").partitions) == 3
    read = []
    for address in (source.address, target.address):
        with Consumer(address, "orders", start="earliest") as consumer:
            records: list[Record] = []
            while len(records) < 16:
                records += consumer.poll(timeout=5)
            read.append(sorted(records, key=lambda each: (each.partition, each.offset)))
    assert read[0] == read[1]


def test_one_changed_byte_in_a_million_records_is_found(
    target: EmbeddedBroker, client: KafkaClient, move: MigrationRunner, source: EmbeddedBroker
) -> None:
    with Admin(source.address) as admin:
        admin.create_topic("t", partitions=1)
    values = [b"v%d" % number for number in range(10_000)]
    client.ask(ApiVersionsRequest(), 0)  # a first request has to be small
    for _ in range(100):
        fill(client, "t", 0, *values, flat_headers=None)
    move.make_plan()
    move.run("topics")
    where = TopicPartition("t", 0)
    with Importer(source.address) as reader, Importer(target.address) as importer:
        batches: list[bytes] = []
        while len(batches) < 100:
            found = reader.read(where, len(batches) * len(values))
            batches += [bytes(batch) for _, batch in iterate_batches(found.batches)]
        came = bytearray(kafka.unwrap_record_batch(batches[30]))
        came[came.index(b"v777")] ^= 1
        columns = kafka.decode_record_batch(bytes(came), verify=False)
        changed = kafka.encode_record_batch(
            columns.values, columns.keys, base_timestamp_ms=columns.header.base_timestamp_ms,
            flat_headers=columns.flat_headers, base_offset=columns.header.base_offset,
        )  # fmt: skip
        batches[30] = kafka.wrap_record_batch(changed)
        importer.append(where, b"".join(batches), start=0, end=1_000_000)
    report = move.verify(code=8)
    [partition] = report["partitions"]
    assert not report["holds"]
    assert partition["records"] == 999_999
    assert partition["differences"] == [
        {"offset": 300_777, "problem": "has another value in the copy"}
    ]


def test_copier_that_is_killed_repeatedly_copies_each_record_once(
    source: EmbeddedBroker, client: KafkaClient, move: MigrationRunner
) -> None:
    with Admin(source.address) as admin:
        admin.create_topic("t", partitions=3)
    fill(client, "t", 0, b"first")
    move.make_plan()
    move.run("topics")
    going = threading.Event()

    def load() -> None:
        while not going.is_set():
            for partition in range(3):
                fill(client, "t", partition, b"z" * 50_000, b"", None)
            time.sleep(sliced(ci=0.03, full=0.001))

    loading = threading.Thread(target=load)
    loading.start()
    try:
        with Importer(move.target) as importer:
            reached = 0
            for _ in range(3):
                copier = move.start("copy")
                deadline = time.monotonic() + 60
                while importer.position(TopicPartition("t", 0)).next_offset <= reached + 50:
                    assert time.monotonic() < deadline
                    assert copier.poll() is None
                    time.sleep(0.01)
                copier.kill()
                copier.communicate()
                reached = importer.position(TopicPartition("t", 0)).next_offset
    finally:
        going.set()
        loading.join()
    move.run("copy", "--until-caught-up", "--rate", "500MB")
    report = move.verify()
    assert report["holds"]
    assert report["whole"]
    assert report["records"] > 450


def test_recreated_topic_is_stopped(
    source: EmbeddedBroker, client: KafkaClient, move: MigrationRunner
) -> None:
    with Admin(source.address) as admin:
        for name in ("again", "gone", "grown", "fine"):
            admin.create_topic(name, partitions=1)
            fill(client, name, 0, b"1", b"2")
        move.move()
        admin.delete_topic("again")
        admin.create_topic("again", partitions=1)
        admin.delete_topic("gone")
        admin.alter_topic("grown", partitions=2)
    for name in ("again", "fine"):
        fill(client, name, 0, b"3", b"4", b"5")
    said = move.run("copy", "--until-caught-up", code=7)
    assert "again is stopped: it was deleted in the source and created again" in said
    assert "gone is stopped: it was deleted in the source" in said
    assert "grown is stopped: it now has 2 partitions" in said
    with Importer(move.target) as importer:
        ends = [
            importer.position(TopicPartition(name, 0)).next_offset for name in ("again", "fine")
        ]
    assert ends == [2, 5]
    move.make_plan("--topic", "grown", "--topic", "fine")
    assert "1 partitions added" in move.run("topics")
    move.run("copy", "--until-caught-up")
    move.make_plan("--topic", "again")
    assert "which is a copy of kafka:" in move.run("topics", code=7)


def test_early_deletion_at_source_is_reported(
    source: EmbeddedBroker, client: KafkaClient, move: MigrationRunner
) -> None:
    with Admin(source.address) as admin, Importer(move.target) as importer:
        admin.create_topic("t", partitions=1)
        for _ in range(4):
            fill(client, "t", 0, b"1", b"2")
        delete_before(client, 2)
        move.move()
        position = importer.position(TopicPartition("t", 0))
        assert (position.log_start_offset, position.next_offset) == (2, 8)
        for _ in range(2):
            fill(client, "t", 0, b"3", b"4")
        admin.reset_group("g", {TopicPartition("t", 0): 9})
        delete_before(client, 10)
        said = move.run("copy", "--until-caught-up", code=7)
    assert "the source has deleted 2 offsets of partition 0 that were not copied yet" in said


def delete_before(client: KafkaClient, offset: int) -> None:
    topic = DeleteRecordsTopic("t", (DeleteRecordsPartition(0, offset),))
    client.ask(DeleteRecordsRequest((topic,), 5_000), 2)


def test_plan_reports_topic_write_rates(
    source: EmbeddedBroker, client: KafkaClient, move: MigrationRunner
) -> None:
    with Admin(source.address) as admin:
        for name in ("busy", "calm"):
            admin.create_topic(name, partitions=1)
    given = (
        "--from",
        move.source,
        "--output",
        str(move.plan),
        "--yes",
        "--watch",
        "1",
        "-o",
        "json",
    )
    planning = Popen([*COMMAND, "plan", *given], stdout=PIPE, stderr=PIPE, text=True)
    while planning.poll() is None:
        fill(client, "busy", 0, b"1")
    said, others = planning.communicate()
    assert planning.returncode == 0, others
    rates = {row["topic"]: row["records/s"] for row in json.loads(said) if row["moves"] == "yes"}
    assert rates["busy"] > 0
    assert rates["calm"] == 0
    assert "`streambus migrate schemas` copies them" in others
