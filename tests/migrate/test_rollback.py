"""Rollbacks in which Kafka rejects records or stores them differently from the target."""

from __future__ import annotations

import asyncio
import json
import time
from typing import TYPE_CHECKING

import pytest

from streambus_broker.embedded import EmbeddedBroker
from streambus_client import Admin, AsyncImporter, Consumer, Producer, TopicPartition
from streambus_migrate.checking.stranded import read_target
from streambus_migrate.checkpoints import Checkpoint
from streambus_migrate.copying.copier import Copier
from streambus_migrate.dual_write import dual_write
from streambus_migrate.switching import reverse_copy
from streambus_migrate.switching.reverse_copy import ReverseCopy, _hash, record_copied_tombstones
from streambus_migrate.switching.rollback import Rollback, open_reverse_copies
from tests.broker.conftest import config_for
from tests.migrate.real.programs import read_all
from tests.migrate.registry import FakeRegistry, running_registry
from tests.migrate.test_failing_closed import transaction
from tests.migrate.test_log_start import T, copy_back, with_clusters
from tests.migrate.test_whole_switch import offsets, states
from tests.support.slices import full_only
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from tests.migrate.cluster import MigrationRunner

pytest.importorskip("crc32c", reason="the extra 'kafka' is not installed")


@pytest.fixture
def target(tmp_path: Path) -> Iterator[EmbeddedBroker]:
    config = config_for(tmp_path / "target", kafka_listen="127.0.0.1:0", retention_check_ms=100)
    with EmbeddedBroker(config) as broker:
        yield broker


def cut_over(source: EmbeddedBroker, move: MigrationRunner, *topics: str, **settings: str) -> None:
    """Move topics that have the keys ``a`` and ``b``."""
    with Admin(source.address) as admin, Producer(source.address) as producer:
        for topic in topics:
            admin.create_topic(topic, partitions=1, config=settings)
            for key in (b"a", b"b"):
                producer.send(topic, b"old", key=key)
    move.move()
    move.run("cutover", "--quiet", "0")


def records_of(broker: EmbeddedBroker, topic: str = "t") -> list[tuple[bytes | None, bytes | None]]:
    return [(each.key, each.value) for each in read_all(broker.kafka_address or "", topic)]


@pytest.mark.parametrize("value", [None, b"new"], ids=["deleted", "replaced"])
def test_key_with_expired_tombstone_is_not_silently_resurrected(
    source: EmbeddedBroker, target: EmbeddedBroker, move: MigrationRunner, value: bytes | None
) -> None:
    cut_over(source, move, "t", cleanup_policy="compact")
    with Admin(target.address) as admin, Producer(target.address) as producer:
        producer.send("t", value, key=b"a")
        producer.send("t", b"old", key=b"b")  # a tombstone stays while it is the last record
        admin.alter_topic("t", config={"delete_retention_ms": 1, "max_compaction_lag_ms": 1})
        left = [(b"a", value), (b"b", b"old")] if value else [(b"b", b"old")]
        wait_until(lambda: records_of(target) == left, "compaction")
        if value is None:
            for options in ((), ("--dry-run",)):
                said = move.run("rollback", *options, code=7)
                assert "Kafka still has 1 keys that were deleted on the target" in said
                assert "b'a' at offset 0" in said
    move.run("rollback", *(() if value else ("--accept-loss",)))
    assert dict(records_of(source)) == {b"a": value or b"old", b"b": b"old"}


@pytest.fixture
def reads(monkeypatch):
    """The offsets at which the commands have read the target's partition."""
    found, read = [], AsyncImporter.read

    def record(self, tp, offset, **options):
        found.extend([offset] * (tp == T))
        return read(self, tp, offset, **options)

    monkeypatch.setattr(AsyncImporter, "read", record)
    return found


@pytest.mark.parametrize("proof", ["none expired", "copied in time", "checked earlier"])
def test_rollback_of_a_compacted_topic_reads_no_history(source, target, move, reads, proof):
    async def record(clusters, plan):
        copies = await open_reverse_copies(clusters, plan.included_topics[0])
        await record_copied_tombstones(clusters, copies)

    def wait_for_compaction(**options):
        wait_until(lambda: admin.compaction_offsets([T], **options)[T] > 2, "compaction")

    cut_over(source, move, "t", cleanup_policy="compact")
    with Admin(target.address) as admin, Producer(target.address) as producer:
        for value in (b"1", b"2", None):
            producer.send("t", value, key=b"c")
        producer.send("t", b"new", key=b"b")
        admin.alter_topic("t", config={"max_compaction_lag_ms": 1})
        wait_until(lambda: len(records_of(target)) == 3, "compaction")
        if proof == "copied in time":
            wait_for_compaction()
            with_clusters(move, copy_back)
            with_clusters(move, record)
        if proof != "none expired":
            admin.alter_topic("t", config={"delete_retention_ms": 1})
            wait_until(lambda: len(records_of(target)) == 2, "the tombstone's expiry")
            wait_for_compaction(tombstones=True)
    if proof == "checked earlier":
        move.run("rollback", "--dry-run")
    reads.clear()
    move.run("rollback")
    assert min(reads, default=2) >= 2
    assert dict(records_of(source))[b"b"] == b"new"


@pytest.mark.parametrize("offset", [pytest.param(6, marks=full_only), 7])
def test_offsets_are_translated_by_reading_only_the_unread_records(
    source, target, move, reads, offset
):
    cut_over(source, move, "t")
    for value in b"2", b"4", b"6":  # a marker follows each
        with transaction(target, value):
            pass
    with Admin(source.address) as old, Admin(target.address) as new:
        wait_until(lambda: new.offsets("t")[0].latest == 8 and len(records_of(target)) == 5)
        with_clusters(move, copy_back)
        new.reset_group("g", {T: offset})
        reads.clear()
        move.run("rollback")
        assert (offsets(old), min(reads)) == ([offset - 2], offset)


def test_records_that_only_the_target_has_compacted_make_no_group_skip(source, target, move):
    cut_over(source, move, "t", cleanup_policy="compact")
    with Admin(source.address) as old, Admin(target.address) as new:
        with Producer(target.address) as producer:
            with producer.transaction() as writing:
                writing.send("t", b"read", key=b"c")
            wait_until(lambda: new.offsets("t")[0].latest == 4 and len(records_of(target)) == 3)
            for key in (b"unread", b"d", b"d", b"e"):
                producer.send("t", b"new", key=key)
        with_clusters(move, copy_back)
        new.reset_group("g", {T: 4})
        new.alter_topic("t", config={"max_compaction_lag_ms": 1})
        wait_until(lambda: len(records_of(target)) == 6, "compaction")
        move.run("rollback")
        assert records_of(source)[offsets(old)[0]][0] == b"unread"


def test_copy_that_runs_through_a_rollback_asks_for_a_restart(source, target, move):
    async def follow(clusters, plan):
        copier = Copier(clusters, plan, plan.included_topics)
        await copier.run(until_caught_up=True)
        await asyncio.to_thread(move.run, "rollback")
        await copier.check_switched()
        return copier.switched, copier.stopped

    cut_over(source, move, "t")
    assert with_clusters(move, follow) == ({}, {"t": "it was rolled back: start `copy` again"})


def test_topic_with_rewritten_timestamps_does_not_become_copy_again(
    source: EmbeddedBroker, target: EmbeddedBroker, move: MigrationRunner
) -> None:
    cut_over(source, move, "t", "idle", message_timestamp_type="append_time")
    with Producer(target.address) as producer:
        producer.send("t", b"new")
    written_ms = read_all(target.kafka_address or "", "t")[-1].timestamp[1]
    wait_until(lambda: time.time() * 1000 > written_ms + 1)
    with dual_write(str(move.plan), target.kafka_address or ""):
        wait_until(lambda: len(records_of(source)) == 3)
    move.verify()
    move.run("rollback")
    assert states(move) == ["copying", "rolled back"]
    assert records_of(source) == records_of(target)
    said = move.run("copy", "--until-caught-up", code=7)
    assert "t is stopped: a rollback has left different offsets or timestamps" in said
    assert "idle" not in said


def test_record_that_kafka_refuses_is_reported_and_closes_no_topic(
    source: EmbeddedBroker, target: EmbeddedBroker, move: MigrationRunner
) -> None:
    cut_over(source, move, "t", "u")
    with Admin(source.address) as admin, Producer(target.address) as producer:
        admin.alter_topic("t", config={"cleanup_policy": "compact"})
        for topic in ("t", "u"):
            for key in (b"c", None, b"d"):
                producer.send(topic, b"new", key=key)
        assert "t: partition 0: offset 3 is invalid" in move.run("rollback", code=7)
        assert records_of(source, "u") == records_of(target, "u")
        row = json.loads(move.run("status", "-o", "json"))["topics"][0]
        assert (row["state"], row["behind"]) == ("cut over", 2)
        admin.alter_topic("t", config={"cleanup_policy": "delete"})
    move.run("rollback")
    assert records_of(source) == records_of(target)


def test_groups_move_last_and_status_shows_their_absence(source, target, move):
    async def interrupt(clusters, plan):
        rollback = Rollback(clusters, plan, print, accept_loss=False)
        await rollback.check(plan.included_topics)
        await rollback.copy_back()

    async def commit_meanwhile(clusters, plan):
        rollback = Rollback(clusters, plan, print, accept_loss=False)
        await rollback.check(plan.included_topics)
        await clusters.admin.reset_group("g", {T: 2})
        await rollback.copy_back()
        await rollback.move_groups()

    cut_over(source, move, "t")
    with Admin(source.address) as old, Admin(target.address) as new:
        new.reset_group("g", {T: 1})
        with_clusters(move, interrupt)
        assert "rolling back" in move.run("status", code=8)
        with_clusters(move, commit_meanwhile)
        assert offsets(old) == [2]
        assert "copying" in move.run("status")


def test_groups_that_do_not_move_completely_are_named(source, target, move):
    cut_over(source, move, "t", "u")
    with Admin(target.address) as admin, Consumer(target.address, "t", group="g") as consumer:
        admin.reset_group("both", {T: 1, TopicPartition("u", 0): 1})
        wait_until(lambda: consumer.poll(timeout=0.1) or len(admin.list_groups()) == 2)
        wait_until(lambda: consumer.poll(timeout=0.1) or offsets(admin) == [2])
        said = move.run("rollback", "--dry-run", "--topic", "t")
    assert "group g still reads from the target" in said
    assert "group both also reads u, which stays on the target" in said
    assert "reads" not in move.run("rollback")


def test_schema_registered_just_before_the_switch_is_copied_back(source, target, move):
    class LateRegistry(FakeRegistry):
        def answer(self, *request):
            if admin.describe_topic("t").config.get("importing") == "true":
                self.add("t-value", 1, 2_000_000, '"int"')
            return super().answer(*request)

    cut_over(source, move, "t")
    old = FakeRegistry()
    with (
        Admin(target.address) as admin,
        running_registry(old) as one,
        running_registry(LateRegistry()) as other,
    ):
        move.run("rollback", "--registry", one, "--target-registry", other)
    assert list(old.versions) == ["t-value"]


def test_pending_batch_is_resent_whole_after_a_shorter_read(source, target, move, monkeypatch):
    async def take_over(clusters, plan):
        epoch = await clusters.checkpoints.claim("t")
        (former,) = await open_reverse_copies(clusters, plan.included_topics[0])
        await former.copy_back(epoch)
        records = [each async for each in read_target(clusters, T, range(2, 4))]
        # The successor opens while this batch is in flight.
        pending = Checkpoint(2, 2, 2, former.checkpoint.producer_id, 2, 4, _hash(records))
        monkeypatch.setattr(reverse_copy, "_READ_BYTES", 1)
        await ReverseCopy(clusters, T, former.log, pending).copy_back(epoch)

    cut_over(source, move, "t")
    with Producer(target.address) as producer:
        for key in (b"c", b"d"):
            producer.send("t", b"new", key=key)
    with_clusters(move, take_over)
    assert records_of(source) == records_of(target)
