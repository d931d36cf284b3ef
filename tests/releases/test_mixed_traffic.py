"""Clients and brokers of the last release work with those of this one, in both directions."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from confluent_kafka import KafkaException
from confluent_kafka import TopicPartition as KafkaPartition
from confluent_kafka.admin import AdminClient

from streambus_broker.demo.cluster import ClusterProcesses, local_addresses
from streambus_broker.demo.server import ServerProcess
from streambus_client import Admin, Consumer, Producer, TopicPartition
from streambus_protocol import ErrorCode, FetchPartition, FetchRequest
from tests.broker.raw import RawClient
from tests.releases.archive import shared_prefix
from tests.support.command_line import streambus
from tests.support.waiting import wait_until
from tools import versions_document

LAST = next(x for x in json.loads(versions_document.RELEASES.read_text()) if "commit" in x)
BUSY, TRIMMED, TABLE = "busy", "trimmed", "table"
PARTITIONS, WRITERS, KEYS = 3, 6, 5
OLD, NEW = "old", "new"
NODES = (1, 2, 3)


@pytest.fixture(scope="module")
def prefixes(tmp_path_factory):
    return {OLD: shared_prefix(LAST["commit"], tmp_path_factory), NEW: ()}


class Programs:
    """One `traffic` program of each release. Each reads what both write."""

    def __init__(self, processes):
        self._processes = processes

    def counts(self, line=""):
        """Return the records sent by each writer, and those read from it by each reader."""
        sent, read = {}, []
        for process in self._processes:
            print(line, file=process.stdin, flush=True)
            counts = json.loads(process.stdout.readline())
            assert counts["errors"] == []
            sent |= counts["sent"]
            read += counts["read"].values()
        return sent, read

    def wait_for_progress(self, count=3):
        """Wait until every reader has that many new records of every writer."""
        wait_until(lambda: len(self.counts()[0]) == WRITERS, "all writers have started")
        before, _ = self.counts()

        def has_progressed():
            _, read = self.counts()
            return all(each.get(x, 0) >= before[x] + count for each in read for x in before)

        wait_until(has_progressed, "every reader gets new records", 90, pause_s=0.1)

    def finish(self):
        sent, _ = self.counts("stop")
        wait_until(lambda: all(each == sent for each in self.counts()[1]), "all is read", 90)


@contextmanager
def traffic(address, prefixes):
    with ExitStack() as stack:
        processes = []
        for name, prefix in prefixes.items():
            script = Path(__file__).with_name("traffic.py")
            command = [*prefix, sys.executable, "-P", script, address, BUSY, name, "rack-2"]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            processes.append(stack.enter_context(subprocess.Popen(command, text=True, **pipes)))
            stack.callback(processes[-1].kill)
        programs = Programs(processes)
        programs.wait_for_progress()
        yield programs
        programs.finish()


@pytest.mark.parametrize("release", [OLD, NEW])
def test_clients_of_both_releases_share_a_broker(tmp_path, prefixes, release):
    [address] = local_addresses(1)
    server = ServerProcess(str(tmp_path / "data"), address, (), prefixes[release])
    server.start()
    try:
        with Admin(address) as admin:
            admin.create_topic(BUSY, partitions=PARTITIONS)
        with traffic(address, prefixes) as programs:
            programs.wait_for_progress(count=5)
            server.kill()
            server.start()
            programs.wait_for_progress()
    finally:
        server.stop()


class Mixed:
    """Three brokers in three racks, which begin with the last release."""

    def __init__(self, folder, prefixes):
        *self.addresses, kafka_1, kafka_2, kafka_3 = local_addresses(6)
        self.kafka_addresses = [kafka_1, kafka_2, kafka_3]
        self.folder = folder
        self._prefixes = prefixes
        self._own_prefixes = {x: [*prefixes[OLD]] for x in NODES}
        self.cluster = ClusterProcesses(
            str(folder),
            self.addresses,
            BUSY,
            # Checkpoints of producers are written and renewed often.
            flags=("--memtable-bytes=1048576", "--producer-idle-ms-max=120000"),
            own_flags={
                x: (f"--rack=rack-{x}", f"--kafka-listen={self.kafka_addresses[x - 1]}")
                for x in NODES
            },
            prefixes=self._own_prefixes,
        )
        self.address = self.cluster.address
        self.starts = [0] * PARTITIONS  # of `TRIMMED`
        self.version = 0  # of every key of `TABLE`

    @contextmanager
    def running(self):
        try:
            self.cluster.start()
            with Admin(self.address) as self.admin, Producer(self.address) as self.producer:
                compacted = {"cleanup_policy": "compact", "max_compaction_lag_ms": 1000}
                for topic, config in ((BUSY, {}), (TRIMMED, {}), (TABLE, compacted)):
                    self.admin.create_topic(
                        topic, partitions=PARTITIONS, replication_factor=3, config=config
                    )
                self.move(first=0)
                self.write()
                with traffic(self.address, self._prefixes) as self.programs:
                    yield self
                self.check()
        finally:
            self.cluster.stop()

    def partitions(self):
        for topic in (BUSY, TRIMMED, TABLE):
            for each in self.admin.describe_topic(topic).partitions:
                yield TopicPartition(topic, each.partition), each

    def move(self, first, count=3):
        """Give partition n that many replicas, led by the broker at index ``first + n``."""
        wanted = {
            where: tuple(NODES[(first + where.partition + x) % 3] for x in range(count))
            for where, _ in self.partitions()
        }
        self.admin.reassign(wanted)

        def has_moved():
            return all(
                each.replicas == wanted[where] and len(each.in_sync) == count
                for where, each in self.partitions()
            )

        def leads():
            self.admin.elect_leaders()
            return all(each.leader == wanted[where][0] for where, each in self.partitions())

        wait_until(has_moved, "the reassignment ends", 90, pause_s=0.2)
        wait_until(leads, "the preferred replicas lead", 90, pause_s=0.2)

    def write(self):
        """Add more than a copy's share of a response to `TRIMMED`, and rewrite `TABLE`."""
        self.version += 1
        for partition in range(PARTITIONS):
            for _ in range(30):
                self.producer.submit(TRIMMED, os.urandom(50_000), partition=partition)
            for key in range(KEYS):
                value = b"%d" % self.version
                self.producer.send(TABLE, value, key=b"%d" % key, partition=partition)
        self.producer.flush()

    def delete_records(self):
        self.starts = [each + 7 for each in self.starts]
        settings = {"bootstrap.servers": ",".join(self.kafka_addresses), "log_level": 0}
        wanted = [KafkaPartition(TRIMMED, x, start) for x, start in enumerate(self.starts)]

        def delete():
            kafka = AdminClient(settings)  # librdkafka keeps a cached leader after NOT_LEADER
            with suppress(KafkaException):  # a broker may still name the former leader
                futures = kafka.delete_records(wanted)
                return {x.partition: each.result(60).low_watermark for x, each in futures.items()}
            return None

        assert wait_until(delete, "the deletion", 90, pause_s=0.2) == dict(enumerate(self.starts))
        for address in self.addresses:  # a follower reports such a refusal to its leader
            self.fetch_deleted(address)

    def fetch_deleted(self, address):
        wanted = tuple(FetchPartition(TRIMMED, x, 0, -1, 1000) for x in range(PARTITIONS))
        with RawClient(address) as connection:
            response = connection.call(FetchRequest(0, 0, 1000, wanted, rack="any"), version=1)
        assert {each.error for each in response.partitions} == {ErrorCode.OFFSET_OUT_OF_RANGE}

    def replace(self, node, release, *, kills=False):
        server = self.cluster.servers[node]
        (server.kill if kills else server.stop)()
        self.write()
        self._own_prefixes[node][:] = self._prefixes[release]
        server.start()
        self.cluster.wait_in_sync()
        self.programs.wait_for_progress()

    def exercise(self):
        """Every broker leads, follows, and copies to and from each of the others."""
        for first in (1, 2, 0):
            self.write()
            self.delete_records()
            self.move(first, count=2)
            self.move(first)
            self.programs.wait_for_progress()
            self.check_starts()

    def check_starts(self):
        described = self.admin.describe_topic(TRIMMED).partitions
        assert [each.earliest for each in described] == self.starts
        assert [each.latest for each in described] == [30 * self.version] * PARTITIONS

    def check(self):
        self.check_starts()
        table = {}
        with Consumer(self.address, TABLE, start="earliest") as consumer:
            ends = consumer.latest()
            while consumer.positions() != ends:
                table |= {(x.partition, x.key): x.value for x in consumer.poll(timeout=0.2)}
        assert list(table.values()) == [b"%d" % self.version] * PARTITIONS * KEYS
        done = streambus("cluster", "check", address=self.address)  # byte for byte
        assert done.returncode == 0, done.stdout + done.stderr
        for log in self.folder.glob("**/*.log"):
            assert b"Traceback" not in log.read_bytes(), log


def test_mixed_cluster_moves_replicas_and_takes_a_broker_back(tmp_path, prefixes):
    with Mixed(tmp_path, prefixes).running() as site:
        site.replace(2, NEW)
        site.replace(3, NEW)
        site.delete_records()
        site.move(first=1, count=2)
        site.move(first=1)
        site.replace(2, OLD, kills=True)
        site.check_starts()


@pytest.mark.skipif(not os.environ.get("STREAMBUS_TEST_DRILLS"), reason="hatch run drills")
@pytest.mark.timeout(1200)
def test_every_step_of_an_upgrade_and_its_rollback_carries_traffic(tmp_path, prefixes):
    with Mixed(tmp_path, prefixes).running() as site:
        for release in (NEW, OLD):
            for node in NODES:
                site.replace(node, release, kills=node == 2)
                site.exercise()
