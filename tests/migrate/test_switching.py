"""Cutover and rollback of producers and groups."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_client import Admin, Consumer, Producer, TopicPartition
from streambus_client.errors import TopicIsImportingError
from streambus_migrate.plan import read_plan
from streambus_protocol.kafka.messages.join_group import JoinGroupRequest, JoinGroupRequestProtocol
from tests.migrate.cluster import fill
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from streambus_broker.embedded import EmbeddedBroker
    from tests.migrate.cluster import MigrationRunner
    from tests.support.kafka_client import KafkaClient

pytest.importorskip("crc32c", reason="the extra 'kafka' is not installed")


def read(address: str, count: int, **options: str) -> list[tuple[int, bytes | None]]:
    """Read the given number of records as a member of a group, or from the beginning."""
    records: list[tuple[int, bytes | None]] = []
    with Consumer(address, "t", start="earliest", **options) as consumer:  # type: ignore[arg-type]  # one option
        while len(records) < count:
            found = consumer.poll(max_records=count - len(records), timeout=5)
            records += [(each.offset, each.value) for each in found]
        if "group" in options:
            consumer.commit()
    return records


def test_cutover_and_rollback(
    source: EmbeddedBroker, target: EmbeddedBroker, client: KafkaClient, move: MigrationRunner
) -> None:
    with Admin(source.address) as admin:
        admin.create_topic("t", partitions=1)
        admin.create_topic("idle", partitions=1)
    for number in range(10):
        fill(client, "t", 0, b"%d" % number)
    assert read(source.address, 4, group="readers")[-1] == (3, b"3")
    move.make_plan()
    move.run("topics")
    assert "waits for the copy" in move.run("groups", code=7)
    move.run("copy", "--until-caught-up")
    assert "moved" in move.run("groups")
    with Producer(target.address) as producer, pytest.raises(TopicIsImportingError):
        producer.send("t", b"too early")

    said = move.run("cutover", "--quiet", "0.1")
    assert "10 records are the same" in said
    assert "already cut over" in move.run("cutover", "--quiet", "0.1", "--topic", "t")
    assert "cut over" in move.run("status")
    assert read(target.address, 3, group="readers") == [(4, b"4"), (5, b"5"), (6, b"6")]

    with Producer(target.address) as producer:
        for number in range(10, 15):
            assert producer.send("t", b"%d" % number, key=b"k").offset == number
    assert read(target.address, 5, group="readers")[-1] == (11, b"11")
    said = move.run("rollback", "--dry-run", "--topic", "t")
    assert "t[0]" in said
    for _ in range(2):  # it may be repeated
        move.run("rollback")
        with Producer(target.address) as producer, pytest.raises(TopicIsImportingError):
            producer.send("t", b"too late")
    assert read(source.address, 15) == [(number, b"%d" % number) for number in range(15)]
    assert read(source.address, 3, group="readers")[0] == (12, b"12")
    fill(client, "t", 0, b"15")
    move.run("copy", "--until-caught-up")  # and there again
    report = move.verify()
    assert (report["holds"], report["whole"]) == (True, False)  # the group continued in the source
    move.run("groups")
    assert move.verify()["whole"]


def test_blocked_cutover_leaves_topic_as_copy(
    source: EmbeddedBroker, target: EmbeddedBroker, client: KafkaClient, move: MigrationRunner
) -> None:
    with Admin(source.address) as admin:
        admin.create_topic("t", partitions=1)
    fill(client, "t", 0, b"1", b"2")
    with Consumer(source.address, "t", start="earliest", group="readers") as consumer:
        consumer.poll(max_records=1, timeout=5)
        consumer.commit()
        move.make_plan()
        move.run("topics")
        said = move.run("cutover", "--quiet", "0.1", code=7)
        assert "group readers still reads from the source" in said
    assert "copying" in move.run("status")
    move.run("cutover", "--quiet", "0.1")
    with Producer(target.address) as producer:
        producer.send("t", b"here")
    fill(client, "t", 0, b"there", b"there, too")
    said = move.run("rollback", code=7)
    assert "two histories cannot be joined" in said
    with Admin(target.address) as admin:
        assert admin.offsets("t")[0].latest == 3
        assert admin.describe_group("readers").partitions[0].topic == TopicPartition("t", 0).topic


def test_plan_includes_streams_groups_but_not_connect_groups(
    source: EmbeddedBroker, client: KafkaClient, move: MigrationRunner
) -> None:
    """Kafka lists a program with ``group.protocol=streams`` (KIP-1071) under a type of its own."""
    with Admin(source.address) as admin:
        admin.create_topic("t", partitions=1)
        admin.reset_group("readers", {TopicPartition("t", 0): 0})
    protocols = (JoinGroupRequestProtocol("any", b""),)
    for kind in ("streams", "connect"):
        request = JoinGroupRequest(kind, 600_000, 1000, "", None, kind, protocols)
        wait_until(lambda: not client.ask(request, 3).error_code)  # noqa: B023 - called in this round
    move.make_plan()
    assert read_plan(str(move.plan)).groups == ("readers", "streams")


def test_active_group_is_reported_behind_source_while_copy_lags(
    source: EmbeddedBroker, target: EmbeddedBroker, client: KafkaClient, move: MigrationRunner
) -> None:
    with Admin(source.address) as admin:
        admin.create_topic("t", partitions=1)
        fill(client, "t", 0, b"0")
        move.move()
        fill(client, "t", 0, b"1")
        admin.reset_group("readers", {TopicPartition("t", 0): 2})
    with Consumer(target.address, "t", start="earliest", group="readers") as consumer:
        wait_until(lambda: consumer.poll(timeout=1))
        assert "was further in the source" in move.run("groups", "--group", "readers", code=7)
