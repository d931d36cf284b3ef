"""Every kind of Kafka record is copied, as verified by confluent-kafka on both clusters."""

from __future__ import annotations

import os
from contextlib import closing
from typing import TYPE_CHECKING

import pytest

from streambus_client import Admin
from streambus_protocol import Codec
from streambus_protocol.kafka._compression import compress_records
from tests.migrate.real.programs import (
    HEADERS,
    confluent,
    consumer_of,
    create,
    produce,
    producer_of,
    read_all,
)
from tests.protocol.kafka.test_records import old_message
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from streambus_broker.embedded import EmbeddedBroker
    from tests.migrate.cluster import MigrationRunner
    from tests.support.kafka import KafkaBroker

pytestmark = pytest.mark.timeout(900)


def moved(move: MigrationRunner, target: EmbeddedBroker, topic: str) -> list[bytes | None]:
    """Move a topic, compare both sides by `verify` and by a consumer, and give its values."""
    move.move()
    report, records = move.verify(), read_all(move.source, topic)
    assert (report["whole"], report["records"]) == (True, len(records))
    assert read_all(target.kafka_address or "", topic) == records
    return [each.value for each in records]


def test_only_committed_transactions_are_copied_and_open_one_blocks_cutover(
    move: MigrationRunner, target: EmbeddedBroker, topic: str
) -> None:
    create(move.source, topic)
    producer = producer_of(move.source, transactional_id=topic, transaction_timeout_ms=900_000)
    producer.init_transactions()
    for number in range(7):
        producer.begin_transaction()
        producer.produce(topic, b"%d" % number)
        producer.flush()
        if number in {1, 4}:
            producer.abort_transaction()
        elif number < 6:
            producer.commit_transaction()
    produce(move.source, topic, [b"behind the open one"])
    assert moved(move, target, topic) == [b"0", b"2", b"3", b"5"]
    assert "open transaction at offset 12" in move.run("cutover", "--quiet", "0", code=7)
    producer.commit_transaction()
    wait_until(lambda: len(read_all(move.source, topic)) == 6)
    assert "6 records are the same" in move.run("cutover", "--quiet", "0")


def test_every_codec_and_10_mb_under_a_name_of_249_characters(
    move: MigrationRunner, target: EmbeddedBroker, topic: str
) -> None:
    topic = f"{topic}.a_b-".ljust(249, "c")
    create(move.source, topic, max_message_bytes=12_000_000)
    for codec in ("gzip", "snappy", "lz4", "zstd"):
        produce(move.source, topic, [codec.encode() * 50] * 20, compression_type=codec)
    large = [os.urandom(10_000_000), b"", os.urandom(10_000_000)]
    produce(move.source, topic, large, message_max_bytes=12_000_000)
    assert moved(move, target, topic)[80:] == large


@pytest.mark.parametrize("kind", ["CreateTime", "LogAppendTime"])
def test_timestamps_of_the_past_and_the_future_stay(
    move: MigrationRunner, target: EmbeddedBroker, topic: str, kind: str
) -> None:
    create(
        move.source, topic, message_timestamp_type=kind, message_timestamp_after_max_ms=2**63 - 1
    )
    producer = producer_of(move.source)
    for time_ms in (1_700_000_000_000, 1, 7_000_000_000_000, 1_600_000_000_000):
        producer.produce(topic, None, timestamp=time_ms, headers=HEADERS)
    producer.flush()
    assert moved(move, target, topic) == [None] * 4
    with Admin(move.target) as admin:  # the broker's log.retention.hours, or they would expire
        assert admin.describe_topic(topic).config["retention_ms"] == "-1"


def test_compacted_topic_migrates_with_gaps_during_compaction(
    move: MigrationRunner, target: EmbeddedBroker, topic: str
) -> None:
    create(move.source, topic, cleanup_policy="compact", segment_ms=1, min_cleanable_dirty_ratio=0)

    def supersede(old: bytes) -> bool:
        produce(move.source, topic, [old[:1] + b" new"])
        return old not in [each.value for each in read_all(move.source, topic)]

    produce(move.source, topic, [b"a old", b"b old", b"c old", b"d old"])
    wait_until(lambda: supersede(b"b old"))
    move.move()
    assert [each.offset for each in read_all(target.kafka_address or "", topic)][:3] == [0, 2, 3]
    wait_until(lambda: supersede(b"c old"))
    move.run("copy", "--until-caught-up")
    [partition] = move.verify()["partitions"]
    assert partition["compacted"] > 0
    move.run("cutover", "--quiet", "0")


def test_magic_0_and_1_segments_migrate_and_are_not_copied_back(
    kafka: KafkaBroker, move: MigrationRunner, target: EmbeddedBroker, topic: str
) -> None:
    create(move.source, topic)
    read_all(move.source, topic)  # the partition has its folder now
    segment, offset = b"", 0
    for magic in (0, 1):
        for codec in (Codec.GZIP, Codec.SNAPPY):
            first = 0 if magic else offset + 1  # inner offsets are relative since magic 1
            inner = b"".join(old_message(magic, first + each, b"packed") for each in range(3))
            segment += old_message(magic, offset, b"plain")
            segment += old_message(
                magic, offset + 3, compress_records(codec, inner), attributes=codec
            )
            offset += 4
    kafka.kill()
    (kafka.data / f"{topic}-0" / f"{0:020}.log").write_bytes(segment)
    kafka.start()
    move.move()
    assert move.verify()["records"] == 16
    here, there = read_all(target.kafka_address or "", topic), read_all(move.source, topic)
    assert here[8:] == there[8:]
    assert [(each.offset, each.key, each.value) for each in here[:8]] == [
        (each.offset, each.key, each.value) for each in there[:8]
    ]  # magic 0 has no timestamps
    move.run("cutover", "--quiet", "0")
    produce(target.kafka_address or "", topic, [b"new"])
    move.run("rollback")
    assert [each.value for each in read_all(move.source, topic)[16:]] == [b"new"]


def test_a_rollback_that_is_killed_brings_each_record_back_once(
    move: MigrationRunner, target: EmbeddedBroker, topic: str
) -> None:
    create(move.source, topic, max_message_bytes=20_000)
    move.move()
    move.run("cutover", "--quiet", "0")
    values = [b"%d" % number * 200 for number in range(10_000)]
    produce(target.kafka_address or "", topic, values, batch_size=15_000)
    with closing(consumer_of(move.source, "watch")) as consumer:

        def end() -> int:
            return int(consumer.get_watermark_offsets(confluent.TopicPartition(topic, 0))[1])

        for _ in range(3):
            goal = min(end() + 1, len(values))
            with move.running("rollback"):
                wait_until(lambda: end() >= goal)  # noqa: B023 - called in this round
    move.run("rollback")
    assert read_all(move.source, topic) == read_all(target.kafka_address or "", topic)
    assert move.verify()["records"] == len(values)


def test_a_rollback_names_a_timestamp_that_kafka_refuses(
    move: MigrationRunner, target: EmbeddedBroker, topic: str
) -> None:
    create(move.source, topic, message_timestamp_after_max_ms=3_600_000)  # Kafka 4's default
    move.move()
    move.run("cutover", "--quiet", "0")
    with Admin(move.target) as admin:
        admin.alter_topic(topic, config={"timestamp_after_ms_max": -1})
    producer = producer_of(target.kafka_address or "")
    for time_ms in (1_700_000_000_000, 7_000_000_000_000):
        producer.produce(topic, b"v", timestamp=time_ms)
    producer.flush()
    assert "offset 1 has a timestamp that Kafka refuses" in move.run("rollback", code=7)
    assert len(read_all(move.source, topic)) == 1
