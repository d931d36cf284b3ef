"""Stored records outlast a damaged disk, a wrong clock, a restore and a move to another cluster."""

from random import Random

import pytest

from streambus_client import Producer, TopicPartition
from tests.guarantees.cluster import Cluster
from tests.guarantees.running import reader_thread
from tests.guarantees.settings import GROUP, TOPIC
from tests.guarantees.writers import TRANSACTIONAL_WRITERS, WRITE_ERRORS, WRITERS
from tests.support.command_line import streambus
from tests.support.waiting import wait_until

DAY_MS = 86_400_000


@pytest.mark.parametrize("route", ["blocking", "async", "kafka-consumer", "queue", "http-pages"])
def test_flipped_bit_reaches_no_reader_and_is_repaired(bridge, route):
    def find(value):
        tables = (each for each in disk.files() if each.endswith(".sst"))
        return [(each, at) for each in tables if (at := disk.content(each).find(value)) >= 0]

    cluster = Cluster(bridge, 3, memtable_bytes=65_536, block_cache_bytes=0, tail_cache_bytes=0)
    cluster.create_topic()
    values = [Random(seed).randbytes(10_000).hex().encode() for seed in range(8)]
    with WRITERS["send"](cluster) as write:
        write(values)
    cluster.skip(1)
    disk = cluster.machines[cluster.leader()].disk
    [place] = bridge.call(find, values[1])
    bridge.call(disk.flip_bit, *place)
    with reader_thread(cluster, route) as delivered:
        wait_until(lambda: len(delivered()) >= len(values))
        assert delivered() == values
    cluster.skip_until(lambda: bridge.call(find, values[1]))


@pytest.mark.parametrize("brokers", [1, 3])
@pytest.mark.parametrize("restarts", [False, True], ids=["jump", "restart"])
def test_wrong_clock_deletes_no_record_tombstone_or_offset(bridge, brokers, restarts):
    cluster = Cluster(bridge, brokers, retention_check_ms=500)
    cluster.create_topic(partitions=brokers)
    cluster.create_topic("table", brokers, cleanup_policy="compact", max_compaction_lag_ms=1000)
    with Producer(cluster.address) as producer:
        for partition in range(brokers):  # each broker leads one
            producer.send(TOPIC, b"v", partition=partition)
            for key, value in ((b"a", b"old"), (b"a", None), (b"b", b"v")):
                producer.send("table", value, key=key, partition=partition)
    cluster.admin("reset_group", GROUP, {TopicPartition(TOPIC, 0): 1})
    cluster.skip_until(lambda: b"old" not in cluster.values("table"), step_s=2)
    cluster.set_clock(1, 400 * DAY_MS)
    if restarts:
        cluster.kill(1)
        cluster.start(1)
    cluster.skip(65 if brokers == 1 else 5)  # groups expire once a minute
    assert cluster.values() == [b"v"] * brokers
    assert cluster.values("table").count(None) == brokers
    [partition] = cluster.admin("describe_group", GROUP).partitions
    assert (partition.offset, partition.expired) == (1, False)


@pytest.mark.parametrize("route", TRANSACTIONAL_WRITERS)
def test_restore_splits_no_transaction(bridge, single, tmp_path, route):
    """The restore point lies between the two records of a transaction that commits later."""
    single.create_topic(partitions=2)
    single.admin("start_backup", "s3://simulated/backup")
    with TRANSACTIONAL_WRITERS[route](single) as transaction:
        with transaction() as send:
            send(b"whole-0", 0)
            send(b"whole-1", 1)
        with transaction() as send:
            send(b"split-0", 0)
            single.wait_until_stored(b"split-0")
            single.skip(10)
            objects = bridge.call(single.bucket.objects.copy)
            send(b"split-1", 1)
    for name, content in objects.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    target = Cluster(bridge, 1, subnet="127.0.2", transaction_timeout_ms=1000)
    for topic, options in ((TOPIC, []), ("alone", ["--topic", TOPIC, "--as", "alone"])):
        done = streambus("restore", str(tmp_path), "--yes", *options, address=target.address)
        assert done.returncode == 0, done
        target.skip_until(lambda: not target.admin("list_transactions"), step_s=5)
        assert sorted(target.values(topic)) == [b"whole-0", b"whole-1"]


@pytest.mark.parametrize("route", [each for each in WRITERS if each != "http-forwarded"])
def test_planned_failover_to_a_linked_cluster_loses_no_record(bridge, single, route):
    """The copy lags when it is promoted, and the writer stays connected to the source."""

    def is_copy(_source, target, data):
        return target == copy.machines[1].name and b"lagging" in data

    copy = Cluster(bridge, 1, subnet="127.0.2")
    single.create_topic()
    copy.admin("create_link", "link", single.address)
    with WRITERS[route](single, retries_max=0) as write:
        acknowledged = write([b"copied"])
        copy.admin("wait_for_link", "link")
        bridge.call(bridge.simulation.network.delay_next, is_copy, 3)
        acknowledged |= write([b"lagging"])
        acknowledged |= write([b"not fetched"])
        copy.admin("promote_link", "link")
        with pytest.raises(WRITE_ERRORS):
            write([b"too late"])
    assert copy.log() == single.log() == acknowledged
