"""No migration step silently skips or duplicates a record."""

from __future__ import annotations

import json
from contextlib import contextmanager
from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, Importer, Producer, TopicPartition
from streambus_migrate.comparison import ComparableBatch, Comparison, wrap_source_batch
from streambus_protocol import kafka
from tests.migrate.cluster import MigrationRunner, fill
from tests.migrate.real.programs import producer_of, read_all
from tests.migrate.test_copy import delete_before
from tests.migrate.test_switching import read
from tests.support.kafka_client import KafkaClient
from tests.support.slices import full_only

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

CUTOVER = ("cutover", "--quiet", "0")


@pytest.fixture
def target() -> Iterator[EmbeddedBroker]:
    with EmbeddedBroker(kafka=True) as broker:
        yield broker


@pytest.fixture
def copied(source: EmbeddedBroker, client: KafkaClient, move: MigrationRunner) -> MigrationRunner:
    """A topic with two records, and its copy."""
    with Admin(source.address) as admin:
        admin.create_topic("t", partitions=1, config={"retention_ms": -1})
    fill(client, "t", 0, b"0")
    fill(client, "t", 0, b"1")
    move.move()
    return move


def write(broker: EmbeddedBroker, *values: bytes) -> None:
    with Producer(broker.address) as producer:
        for value in values:
            producer.send("t", value)


@contextmanager
def transaction(broker: EmbeddedBroker, value: bytes) -> Iterator[None]:
    """Keep a transaction with one written record open during a block, then commit it."""
    producer = producer_of(broker.kafka_address or "", transactional_id="x")
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce("t", value)
    producer.flush()
    yield
    producer.commit_transaction()


def values_of(broker: EmbeddedBroker) -> list[bytes | None]:
    return [each.value for each in read_all(broker.kafka_address or "", "t")]


def test_stray_kafka_record_is_not_mistaken_for_rolled_back_record(
    source: EmbeddedBroker, target: EmbeddedBroker, copied: MigrationRunner
) -> None:
    copied.run(*CUTOVER)
    write(target, b"2", b"3")
    write(source, b"stray")
    said = copied.run("rollback", code=7)
    assert "another producer wrote offsets 2 to 2" in said
    assert "2 records from offset 2 on are only on the target" in said
    write(target, b"it still takes records")


def test_open_transaction_blocks_cutover(source: EmbeddedBroker, copied: MigrationRunner) -> None:
    with transaction(source, b"open"):
        write(source, b"acknowledged, and not readable yet")
        assert "open transaction at offset 2" in copied.run(*CUTOVER, code=7)


def test_a_rollback_waits_for_transactions_and_translates_offsets(
    source: EmbeddedBroker, target: EmbeddedBroker, copied: MigrationRunner
) -> None:
    copied.run(*CUTOVER)
    with transaction(target, b"2"):
        pass
    read(target.address, 3)  # its marker has offset 3
    write(target, b"3", b"4")
    read(target.address, 4, group="new")
    with transaction(target, b"5"):
        assert "open transaction at offset 6" in copied.run("rollback", "--dry-run", code=7)
        assert "open transaction at offset 6" in copied.run("rollback", code=7)
        assert "cut over" in copied.run("status")
    read(target.address, 6)
    copied.run("rollback")
    assert values_of(source) == [b"%d" % number for number in range(6)]
    assert read(source.address, 1, group="new") == [(4, b"4")]
    write(source, b"6", b"7", b"8")  # the copy's markers have taken two of these offsets
    assert "a rollback has left different offsets" in copied.run(
        "copy", "--until-caught-up", code=7
    )
    copied.run("rollback")
    assert len(values_of(source)) == 9


def test_rollback_reports_records_deleted_on_target(
    source: EmbeddedBroker, target: EmbeddedBroker, copied: MigrationRunner
) -> None:
    copied.run(*CUTOVER)
    write(target, b"2", b"3", b"4")
    read(target.address, 3, group="behind")
    with KafkaClient(target.kafka_address or "") as client:
        delete_before(client, 4)
    assert "has deleted offsets 2 to 3" in copied.run("rollback", code=7)
    said = copied.run("rollback", "--accept-loss", "--dry-run", "-o", "json")
    counted = json.loads(said.removeprefix("group behind is new on the target\n"))  # stderr
    assert counted["partitions"][0]["to bring back"] == 1
    copied.run("rollback", "--accept-loss")
    assert values_of(source) == [b"0", b"1", b"4"]


def test_a_rollback_names_a_deletion_within_a_batch(
    source: EmbeddedBroker, target: EmbeddedBroker, copied: MigrationRunner
) -> None:
    copied.run(*CUTOVER)
    with KafkaClient(target.kafka_address or "") as client:
        read(source.address, 2, group="stays with Kafka")
        fill(client, "t", 0, b"2", b"3", b"4")
        delete_before(client, 4)
    assert "has deleted offsets 2 to 3" in copied.run("rollback", code=7)
    copied.run("rollback", "--accept-loss")
    assert values_of(source) == [b"0", b"1", b"4"]


@pytest.mark.parametrize(
    "left",
    [pytest.param([b"2", b"3"], marks=full_only), [b"3"], []],
    ids=["batch", "record", "nothing"],
)
def test_cutover_does_not_resurrect_deleted_records(
    target: EmbeddedBroker, client: KafkaClient, copied: MigrationRunner, left: list[bytes]
) -> None:
    fill(client, "t", 0, b"2", b"3")
    copied.run("copy", "--until-caught-up")
    delete_before(client, 4 - len(left))
    copied.run(*CUTOVER)
    assert values_of(target) == left


def test_a_rollback_knows_partitions_without_a_checkpoint(
    source: EmbeddedBroker, target: EmbeddedBroker, copied: MigrationRunner
) -> None:
    with Admin(target.address) as admin, Producer(target.address) as producer:
        admin.alter_topic("t", partitions=2, config={"importing": None})
        for partition in range(2):
            producer.send("t", b"new", partition=partition)
    assert "now has 2 partitions: add them in Kafka" in copied.run("rollback", code=7)
    with Admin(source.address) as admin:
        admin.alter_topic("t", partitions=2)
        copied.run("rollback")
        assert [each.latest for each in admin.offsets("t")] == [3, 1]


def test_a_copy_never_flows_back_into_its_source(
    source: EmbeddedBroker, target: EmbeddedBroker, copied: MigrationRunner, tmp_path: Path
) -> None:
    assert "Kafka has every record" in copied.run("rollback")
    backwards = MigrationRunner(tmp_path, target.kafka_address or "", source.address)
    backwards.make_plan()
    assert "was not made by a migration" in backwards.run("topics", code=7)
    for command in (("copy", "--until-caught-up"), CUTOVER, ("rollback",)):
        assert "is not a copy of this Kafka topic" in backwards.run(*command, code=7)
    write(source, b"2")
    assert values_of(source) == [b"0", b"1", b"2"]


def test_a_new_plan_does_not_continue_the_copy_of_an_older_topic(
    source: EmbeddedBroker, target: EmbeddedBroker, copied: MigrationRunner
) -> None:
    with Admin(source.address) as admin:
        admin.delete_topic("t")
        admin.create_topic("t", partitions=1)
    write(source, b"a", b"b", b"c")
    (row,) = json.loads(copied.run("status", "-o", "json"))["topics"]
    assert (row["source end"], row["copy end"], row["behind"]) == (None, 2, None)
    copied.make_plan()
    assert "is not a copy of this Kafka topic" in copied.run("copy", "--until-caught-up", code=7)
    assert values_of(target) == [b"0", b"1"]


def test_a_copy_does_not_continue_another_history_with_the_same_epoch(
    source: EmbeddedBroker, target: EmbeddedBroker, copied: MigrationRunner
) -> None:
    lost = kafka.encode_record_batch([b"lost"], base_timestamp_ms=1, base_offset=2, leader_epoch=0)
    with Importer(target.address) as importer:
        importer.append(TopicPartition("t", 0), kafka.detach_record_batch(lost), start=2, end=3)
    write(source, b"2", b"3")
    assert "was truncated in the source" in copied.run("copy", "--until-caught-up", code=7)
    assert values_of(target) == [b"0", b"1", b"lost"]


def test_a_copy_without_its_first_records_does_not_verify(
    target: EmbeddedBroker, copied: MigrationRunner
) -> None:
    with KafkaClient(target.kafka_address or "") as client:
        delete_before(client, 1)
    assert "the copy lacks offsets 0 to 0" in copied.run("verify", code=8)


def test_group_can_cut_over_alone_once_planned(
    source: EmbeddedBroker, target: EmbeddedBroker, copied: MigrationRunner
) -> None:
    write(source, b"2", b"3")
    read(source.address, 3, group="late")
    assert "group late is not in the plan" in copied.run(*CUTOVER, code=7)
    copied.make_plan()
    copied.run(*CUTOVER, "--group", "late")
    status = json.loads(copied.run("status", "-o", "json"))
    assert (status["topics"][0]["state"], status["groups"][0]["behind"]) == ("copying", 0)
    assert read(target.address, 1, group="late") == [(3, b"3")]


def piece(offset: int, value: bytes | None, key: bytes = b"k") -> ComparableBatch:
    return wrap_source_batch(
        kafka.encode_record_batch([value], [key], base_timestamp_ms=1, base_offset=offset)
    )


@pytest.mark.parametrize(
    ("source_has", "copy_has", "differences"),
    [
        pytest.param([1], [0, 1], 0, id="superseded"),
        pytest.param([], [0, 1, 2], 0, id="deleted on both sides"),
        pytest.param([], [0, 1], 1, id="the copy missed the tombstone"),
        pytest.param([0, 1], [1], 1, id="the copy lacks a record"),
    ],
)
def test_compaction_excuses_only_superseded_records(
    source_has: list[int], copy_has: list[int], differences: int
) -> None:
    log = [piece(0, b"old"), piece(1, b"new"), piece(2, None), piece(3, b"", b"another key")]
    comparison = Comparison(0, 4, source_compacts=True)
    comparison.add([log[at] for at in (*source_has, 3)], [log[at] for at in (*copy_has, 3)])
    comparison.drain()
    comparison.check_compacted()
    assert comparison.difference_count == differences


def test_copy_with_stopped_topic_is_not_reported_complete(
    source: EmbeddedBroker, copied: MigrationRunner
) -> None:
    with Admin(source.address) as admin:
        admin.alter_topic("t", partitions=2)
    said = copied.run("copy", "--until-caught-up", code=7)
    assert "1 topics are stopped" in said
    assert "; caught up" not in said
