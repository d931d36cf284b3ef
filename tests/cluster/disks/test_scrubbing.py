"""Scrubbing finds bit rot by reading all data, and repairs it in place from other brokers."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any

import anyio.to_thread
import pytest

from streambus_broker import BrokerConfig, EmbeddedBroker
from streambus_broker.log.keys import (
    OFFSET_AND_EPOCH_BYTES,
    TOTALS_BYTES,
    batch_key,
    partition_prefix,
)
from streambus_client import Admin, Consumer, Producer, TopicPartition
from streambus_protocol import ErrorCode, ReplicaDigestRequest
from tests.broker.raw import RawClient
from tests.cluster.conftest import running_cluster
from tests.storage.maintenance.test_scrub import flip
from tests.support.slices import full_only
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from streambus_broker.broker import Broker
    from streambus_storage import LSMTree

OFTEN = {"scrub_interval_ms": 100, "scrub_bytes_per_s": 1 << 30}
COUNT = 400


def fill(address: str, replicas: int) -> None:
    with Admin(address) as admin:
        admin.create_topic("t", partitions=1, replication_factor=replicas)
    with Producer(address) as producer:
        for number in range(COUNT):
            producer.send("t", b"%d" % number * 100)


def largest_table(tree: LSMTree) -> Path:
    """Not found by the folder: a round that is reading a merged table keeps its file a while."""
    largest = max(
        tree._store.current_state().tables.by_number.values(), key=lambda each: each.meta.size
    )
    return Path(largest.path)


def damage(broker: Broker) -> None:
    """Flip a bit in the middle of the records, on the disk alone."""
    tree = broker.data_tree
    tree.pause_compaction()  # or the table may be replaced at this very moment
    tree.compact()
    path = largest_table(tree)
    flip(str(path), path.stat().st_size // 2)


def read_all(address: str) -> list[bytes | None]:
    values: list[bytes | None] = []
    with Consumer(address, "t", start="earliest") as consumer:
        while len(values) < COUNT and (records := consumer.poll(timeout=10)):
            values += [record.value for record in records]
    return values


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_flipped_bit_is_found_and_repaired(tmp_path: Path, role: str) -> None:
    with running_cluster(tmp_path, **OFTEN) as cluster:
        fill(cluster.bootstrap, 3)
        leader = cluster.record("t")[0]
        broker = cluster.broker(next(n for n in (1, 2, 3) if (n == leader) == (role == "leader")))
        scrubber = broker.scrubber
        assert scrubber is not None
        before = scrubber.last_completed_ms
        damage(broker)
        wait_until(lambda: scrubber.repaired_count > 0, "the damage is mended")
        wait_until(lambda: scrubber.last_completed_ms > before, "a whole round")
        assert (scrubber.found, scrubber.findings, broker.node.storage.error) == (1, {}, None)
        cluster.wait_ready()  # on a busy machine a controller may be elected at any moment
        assert read_all(cluster.bootstrap) == [b"%d" % each * 100 for each in range(COUNT)]
        with Admin(cluster.bootstrap) as admin:
            assert len(admin.cluster().brokers) == 3
            size_bytes, differences = admin.compare_replicas(TopicPartition("t", 0), [1, 2, 3])
        assert differences == ()
        assert size_bytes > COUNT * 100
        broker.data_tree.compact()
        assert broker.data_tree.verify()
        assert cluster.record("t")[0] == leader, "nobody had to step down"


def test_damage_repaired_during_a_scrub_counts_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The round's thread stalls after it has read the damage. A reader meets the same damage."""
    run_sync, stalled, resumed = anyio.to_thread.run_sync, threading.Event(), threading.Event()

    async def stalling(*arguments: Any, **options: Any) -> Any:
        result = await run_sync(*arguments, **options)
        if isinstance(result, list) and any(getattr(each, "damage", None) for each in result):
            stalled.set()
            await run_sync(resumed.wait, 60)
        return result

    monkeypatch.setattr(anyio.to_thread, "run_sync", stalling)
    with running_cluster(tmp_path, **OFTEN, block_cache_bytes=0) as cluster:
        fill(cluster.bootstrap, 3)
        broker = cluster.broker(1)
        scrubber = broker.scrubber
        assert scrubber is not None
        damage(broker)
        wait_until(
            lambda: stalled.is_set() or scrubber.repaired_count > 0, "a round reads the damage"
        )
        with RawClient(cluster.addresses[0]) as client:
            client.call(ReplicaDigestRequest("t", 0, 0, COUNT, 1 << 20))
        wait_until(lambda: scrubber.repaired_count > 0, "the damage is mended")
        before = scrubber.last_completed_ms
        resumed.set()
        wait_until(lambda: scrubber.last_completed_ms > before, "the round ends")
        assert (scrubber.found, scrubber.findings) == (1, {})


@pytest.mark.parametrize("size_bytes", [300, pytest.param(5_000, marks=full_only)])
def test_bad_sectors_over_adjacent_batches_are_repaired(tmp_path: Path, size_bytes: int) -> None:
    """Small batches lie in blocks, large ones between them; the damage hits several of either."""
    values = [b"%05d" % number * (size_bytes // 5) for number in range(200)]
    with running_cluster(tmp_path, **OFTEN, block_cache_bytes=0) as cluster:
        with Admin(cluster.bootstrap) as admin:
            admin.create_topic("t", partitions=1, replication_factor=3)
        with Producer(cluster.bootstrap) as producer:
            for value in values:
                producer.send("t", value)
        broker = cluster.broker(cluster.record("t")[0])
        tree, scrubber = broker.data_tree, broker.scrubber
        assert scrubber is not None
        stored = dict(tree.scan(prefix=partition_prefix(broker.node.logs["t", 0].partition_id)))
        tree.pause_compaction()
        tree.compact()
        path = largest_table(tree)
        with path.open("r+b") as file:
            file.seek(path.stat().st_size // 2)
            file.write(bytes(12_288))
        wait_until(
            lambda: scrubber.repaired_count > 0 and not scrubber.findings, "the damage is mended"
        )
        assert all(tree[key] == value for key, value in stored.items())


def test_adjacent_damage_in_two_tables_is_repaired(tmp_path: Path) -> None:
    """Repairing either corrupt range reads the adjacent batches, which include the other range."""
    values = [b"%05d" % number * 1_000 for number in range(6)]
    with running_cluster(tmp_path, **OFTEN, block_cache_bytes=0) as cluster:
        with Admin(cluster.bootstrap) as admin:
            admin.create_topic("t", partitions=1, replication_factor=3)
        broker = cluster.broker(cluster.record("t")[0])
        tree, scrubber = broker.data_tree, broker.scrubber
        assert scrubber is not None
        tree.pause_compaction()
        with Producer(cluster.bootstrap) as producer:
            for value in values:
                producer.send("t", value)
                tree.flush()
        stored = dict(tree.scan(prefix=partition_prefix(broker.node.logs["t", 0].partition_id)))
        places = [
            (str(path), position)
            for path in Path(tree.path).glob("*.sst")
            for value in values[2:4]
            if (position := path.read_bytes().find(value)) >= 0
        ]
        assert len({path for path, _ in places}) == 2

        def flip_both() -> None:
            for place in places:
                flip(*place)

        broker.node.loop.call_soon_threadsafe(flip_both)  # no repair runs between the two
        wait_until(
            lambda: scrubber.repaired_count > 0 and not scrubber.findings, "the damage is mended"
        )
        assert all(tree[key] == value for key, value in stored.items())


def test_records_that_differ_from_the_leader_are_replaced(tmp_path: Path) -> None:
    """Each batch is sound by itself: only the comparison tells."""
    with running_cluster(tmp_path, **OFTEN) as cluster:
        fill(cluster.bootstrap, 3)
        broker = cluster.broker(next(n for n in (1, 2, 3) if n != cluster.record("t")[0]))
        log, tree, scrubber = broker.node.logs["t", 0], broker.data_tree, broker.scrubber
        assert scrubber is not None
        wait_until(lambda: log.high_watermark == COUNT, "the follower knows the watermark")
        right, other = (tree.get(batch_key(log.partition_id, each)) for each in (200, 201))
        assert right is not None
        assert other is not None
        stamped = TOTALS_BYTES + OFFSET_AND_EPOCH_BYTES  # the checksum covers the rest
        tree.put(batch_key(log.partition_id, 200), right[:stamped] + other[stamped:])
        wait_until(
            lambda: tree.get(batch_key(log.partition_id, 200)) == right, "the batch is as it was"
        )
        wait_until(lambda: not scrubber.findings, "the damage is noted as mended")


def test_unrepairable_damage_is_reported_with_a_remedy(tmp_path: Path) -> None:
    often: dict[str, Any] = {**OFTEN, "block_cache_bytes": 0}
    config = BrokerConfig(data_dir=str(tmp_path), listen="127.0.0.1:0", http="off", **often)
    with EmbeddedBroker(config) as running:
        fill(running.address, 1)
        broker = running.broker
        assert broker is not None
        damage(broker)

        def reason() -> str:
            (records,) = (each for each in broker.health().components if each.name == "records")
            return records.reason or ""

        wait_until(lambda: bool(reason()), "health names the damage")
        for part in (str(tmp_path / "data"), ".sst is damaged at byte", "t[0] offsets ",
                     "restore them from a backup", "streambus storage repair"):  # fmt: skip
            assert part in reason()
        with RawClient(running.address) as client:
            from_disk = client.call(ReplicaDigestRequest("t", 0, 0, COUNT, 1 << 20))
        assert from_disk.error == ErrorCode.STORAGE_FAILED
        assert broker.health().ready, "all other records are still served"


def test_damaged_metadata_is_rewritten_from_memory(tmp_path: Path) -> None:
    with running_cluster(tmp_path, **OFTEN) as cluster:
        fill(cluster.bootstrap, 3)
        broker = cluster.broker(2)
        tree, scrubber = broker.meta_tree, broker.scrubber
        assert scrubber is not None
        tree.pause_compaction()
        tree.flush()
        path = largest_table(tree)
        flip(str(path), path.stat().st_size // 3)
        wait_until(lambda: scrubber.repaired_count > 0, "the damage is mended")
        assert tree.verify()
        cluster.stop(2)
        cluster.start(2)
        cluster.wait_ready()
        wait_until(  # the in-sync set changes when the broker has caught up
            lambda: cluster.broker(2).node.state.topics["t"] == cluster.topic("t"),
            "the broker has the controller's metadata",
        )
