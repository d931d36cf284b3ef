"""On a slow disk, every reader gets all its records, and no iteration of the event loop is long.

Each read from a file moves the broker's clock forward by 1 ms. The tests count the reads of an
iteration, which a busy machine can only lower.
"""

import asyncio
import json
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest

import streambus_protocol as p
from streambus_broker import embedded
from streambus_client import Admin, Importer, TopicPartition
from streambus_protocol.kafka.messages import delete_records, fetch
from tests.broker.matrices import diagonal
from tests.broker.raw import RawClient
from tests.cluster.conftest import running_cluster
from tests.support.kafka_client import KafkaClient
from tests.support.waiting import wait_until

READS_MAX = 100
LONG, WIDE = 250, 60  # the batches of one partition, and the partitions of one topic
VALUE = random.Random(1).randbytes(33_000)  # more than a block, so each batch needs a read
LIMIT_BYTES, WAIT_MS = 16 << 20, 60_000
START_MS = int(time.time() * 1000) - 3_600_000
SETTINGS = {"tail_cache_bytes": 0, "block_cache_bytes": 65_536, "broker_timeout_ms": 60_000}


class SlowDisk:
    def __init__(self, patch):
        self.count = self.longest = 0
        self._current, self._pread = threading.local(), os.pread
        clock_s = embedded.steady_clock_s
        patch.setattr(embedded, "steady_clock_s", lambda: clock_s() + self.count / 1000)
        patch.setattr(os, "pread", self._read)

    def _read(self, *arguments):
        if loop := asyncio._get_running_loop():
            current = vars(self._current)
            if not current:
                loop.call_soon(current.clear)
            current["count"] = current.get("count", 0) + 1
            self.count += 1
            self.longest = max(self.longest, current["count"])
        return self._pread(*arguments)


@pytest.fixture(scope="module")
def disk():
    with pytest.MonkeyPatch.context() as patch:
        yield SlowDisk(patch)


@pytest.fixture(autouse=True)
def short_iterations(disk, record_property):
    disk.longest, before = 0, disk.count
    yield
    record_property("reads", disk.longest)
    assert disk.count - before > READS_MAX >= disk.longest


def fill(running, topic, partitions, count):
    with RawClient(running.address) as client:
        client.create_topic(topic, partitions)
        for at in range(count):
            batch = p.encode_batch([VALUE], keys=[b"%d" % at], base_timestamp_ms=START_MS + at)
            for number in range(partitions):
                assert not client.produce_batch(topic, batch, partition=number).error
    running.broker.data_tree.flush()
    return running.broker.node.logs[topic, 0]


def alter(running, topic, **config):
    with Admin(running.address) as admin:
        admin.alter_topic(topic, config=config)


@pytest.fixture(scope="module")
def running(disk):
    settings = SETTINGS | {"http": "127.0.0.1:0", "http_api": True, "retention_check_ms": 500}
    with embedded.EmbeddedBroker(kafka=True, **settings) as running:
        for topic, partitions, count in ("long", 1, LONG), ("wide", WIDE, 3):
            fill(running, topic, partitions, count)
            alter(running, topic, retention_ms="-1")  # so that only the test reads it
        yield running


def offsets_of(batches):
    return [header.base_offset for header, _ in p.iterate_batches(batches)]


def native(running, topic, positions, epoch=-1, bytes_min=1):
    wanted = tuple(p.FetchPartition(topic, *each, -1, LIMIT_BYTES) for each in positions.items())
    slots = tuple(range(len(wanted)))
    request = p.FetchRequest(WAIT_MS, bytes_min, LIMIT_BYTES, wanted, None, True, epoch, slots)
    with RawClient(running.address) as client:
        response = client.call(request, 3)
    found = zip(response.slots or slots, response.partitions, strict=True)
    return {wanted[slot].partition: offsets_of(each.batches) for slot, each in found}


def native_session(running, topic, positions):
    return native(running, topic, positions, 0)


def kafka(running, topic, positions, epoch=-1):
    wanted = tuple(
        fetch.FetchPartition(number, fetch_offset=offset, partition_max_bytes=LIMIT_BYTES)
        for number, offset in positions.items()
    )
    request = fetch.FetchRequest(
        session_epoch=epoch, topics=(fetch.FetchTopic(topic, partitions=wanted),)
    )
    with KafkaClient(running.kafka_address) as client:
        [response] = client.ask(request, 12).responses
    found = {}
    for each in response.partitions:
        rest = memoryview(each.records)
        while rest:
            found.setdefault(each.partition_index, []).append(int.from_bytes(rest[:8]))
            rest = rest[12 + int.from_bytes(rest[8:12]) :]
    return found


def kafka_session(running, topic, positions):
    return kafka(running, topic, positions, 0)


def link(running, topic, positions):
    topic_id = running.broker.node.state.topics[topic].topic_id
    wanted = tuple(p.LinkPosition(topic, topic_id, *each, -1) for each in positions.items())
    with RawClient(running.address) as client:
        found = client.call(p.LinkFetchRequest(0, LIMIT_BYTES, wanted)).partitions
    return {at: offsets_of(each.batches) for at, each in zip(positions, found, strict=True)}


def http(running, topic, positions):
    number, offset = next(iter(positions.items()))
    with closing(HTTPConnection(running.http_address)) as connection:
        query = f"partition={number}&offset={offset}&limit=10"
        connection.request("GET", f"/v1/topics/{topic}/records?{query}")
        return {number: [each["offset"] for each in json.load(connection.getresponse())["records"]]}


ROUTES = [native, native_session, kafka, kafka_session, link, http]
SHAPES = pytest.mark.parametrize(
    ("topic", "partitions", "count"), [("long", 1, LONG), ("wide", WIDE, 3)]
)


@diagonal
@SHAPES
@pytest.mark.parametrize("route", ROUTES)
def test_a_replay_gets_every_record(running, route, topic, partitions, count):
    seen = {number: [] for number in range(partitions)}
    while positions := {number: len(got) for number, got in seen.items() if len(got) < count}:
        found = route(running, topic, positions)
        assert any(found.values())
        for number, offsets in found.items():
            seen[number] += offsets
    assert list(seen.values()) == [list(range(count))] * partitions


@pytest.mark.parametrize("route", ROUTES)
def test_many_clients_share_the_budget(running, route):
    with ThreadPoolExecutor(40) as pool:
        found = pool.map(lambda at: route(running, "long", {0: at})[0][0], range(0, 240, 4))
        assert list(found) == list(range(0, 240, 4))


@pytest.mark.parametrize("epoch", [-1, 0])
def test_a_short_read_does_not_wait_for_the_minimum(running, epoch):
    assert 0 < len(native(running, "long", {0: 0}, epoch, 4_000_000)[0]) < 20
    assert native(running, "wide", dict.fromkeys(range(WIDE), 0), epoch, 5_000_000)[0]


def test_a_fetch_cut_short_by_new_access_rules_reports_the_true_ends(running, monkeypatch):
    def read(*arguments, pread=os.pread):
        running.broker.node.server.access_version += 1
        return pread(*arguments)

    monkeypatch.setattr(os, "pread", read)
    wanted = tuple(p.FetchPartition("wide", at, 0, -1, LIMIT_BYTES) for at in range(WIDE))
    with RawClient(running.address) as client:
        for at in range(WIDE):
            request = p.FetchRequest(0, 0, LIMIT_BYTES, wanted[at:] + wanted[:at])
            found = client.call(request).partitions
            assert found[0].batches
            assert not found[-1].batches
            assert {(each.error, each.high_watermark) for each in found} == {(0, 3)}


@SHAPES
def test_a_queue_delivers_every_record(running, topic, partitions, count):
    with Admin(running.address) as admin, RawClient(running.address) as client:
        admin.create_queue(topic, topic)
        wanted = tuple(p.QueuePartition(topic, at) for at in range(partitions))
        left = {(number, offset) for number in range(partitions) for offset in range(count)}
        while left:
            response = client.call(
                p.QueueFetchRequest(topic, "m", wanted, 500, LIMIT_BYTES, WAIT_MS)
            )
            assert response.partitions
            for each in response.partitions:
                for start, stop, _ in each.acquired:
                    left -= {(each.partition, offset) for offset in range(start, stop)}


def test_searches_by_time_are_exact(running):
    offsets = list(range(0, LONG, 7))
    request = p.ListOffsetsRequest(tuple(p.OffsetQuery("long", 0, START_MS + at) for at in offsets))
    with RawClient(running.address) as client:
        assert [each.offset for each in client.call(request).partitions] == offsets


def test_a_compacted_log_is_cleaned_and_shortened_exactly(running):
    log = fill(running, "table", 1, LONG)
    batch_bytes = log.size_bytes // LONG + 1
    alter(running, "table", cleanup_policy="compact,delete")
    wait_until(lambda: log.compaction.cleaned_to >= LONG)
    topic = delete_records.DeleteRecordsTopic(
        "table", (delete_records.DeleteRecordsPartition(0, 120),)
    )
    with KafkaClient(running.kafka_address) as client:
        [found] = client.ask(delete_records.DeleteRecordsRequest((topic,), WAIT_MS), 2).topics
    assert found.partitions[0].low_watermark == 120
    wait_until(lambda: log.local_start_offset == 120)
    alter(running, "table", retention_bytes=str(int(9.5 * batch_bytes)))
    wait_until(lambda: log.local_start_offset >= LONG - 10)
    assert (log.local_start_offset, round(log.size_bytes / batch_bytes)) == (LONG - 10, 10)


def test_a_backup_and_the_tier_get_every_record(tmp_path_factory):
    settings = SETTINGS | {"tier_upload_interval_ms": 100, "retention_check_ms": 100}
    with embedded.EmbeddedBroker(**settings) as running, Admin(running.address) as admin:
        log = fill(running, "t", 1, LONG)
        admin.start_backup(str(tmp_path_factory.mktemp("backup")))
        admin.start_tiering(str(tmp_path_factory.mktemp("tier")))
        alter(running, "t", local_retention_ms="1000")
        wait_until(lambda: log.remote and log.remote.end_offset == LONG)
        wait_until(lambda: (status := admin.backup_status()).last_ms and not status.history_records)


def test_a_new_replica_gets_every_record(tmp_path):
    with running_cluster(tmp_path, **SETTINGS) as cluster, Admin(cluster.bootstrap) as admin:
        admin.create_topic("t", partitions=1, replication_factor=1)
        leader = cluster.record("t")[0]
        fill(cluster.brokers[leader], "t", 1, LONG)
        admin.reassign({TopicPartition("t", 0): [leader, *({1, 2, 3} - {leader})]})
        wait_until(lambda: len(cluster.record("t")[1]) == 3)
        assert {cluster.broker(at).node.logs["t", 0].next_offset for at in (1, 2, 3)} == {LONG}


def test_a_restarted_link_reports_its_progress(tmp_path, disk):
    count, settings = 120, SETTINGS | {"data_dir": str(tmp_path)}

    def has_copied(node):
        return (
            sum(log.high_watermark for log in list(node.logs.values()) if log.topic == "t") == count
        )

    with embedded.EmbeddedBroker(**SETTINGS) as source, embedded.EmbeddedBroker(**settings) as copy:
        fill(source, "t", count, 1)
        with Admin(copy.address) as admin:
            admin.create_link("l", source.address)
        wait_until(lambda: has_copied(copy.broker.node))
    with embedded.EmbeddedBroker(**settings) as copy, Admin(copy.address) as admin:
        disk.longest = 0  # recovery has no budget
        assert [each.topic for each in admin.link_status("l").topics] == ["t"]


def test_importer_reads_up_to_its_size_limit(running):
    with Importer(running.address) as importer:
        for bytes_max, count in (LIMIT_BYTES, LONG), (len(VALUE) * 21, 20):
            found = importer.read(TopicPartition("long", 0), 0, bytes_max=bytes_max)
            assert (offsets_of(found.batches), found.next_offset) == (list(range(count)), count)
