"""Producing to a tiered topic and rebuilding its replica, compared with an untiered topic."""

from __future__ import annotations

import os
import statistics
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING

from bench.report import Row, compare, interleave, ratio_at_least, ratio_at_most
from streambus_broker.demo.cluster import ClusterProcesses, local_addresses
from streambus_broker.demo.server import ServerProcess
from streambus_client import Admin, Producer, TopicPartition
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

VALUE_BYTES, SEGMENT_BYTES, TIMEOUT_S = 1000, 32 * 2**20, 180
FLAGS = ("--tier-local-delay-ms", "1000", "--retention-check-ms", "1000")
_TOPICS = ("tiered", "untiered")
_compare = partial(compare, ours="tiered", baseline="untiered")


def wait_local_bytes(admin: Admin, bytes_max: int) -> int:
    """Wait until the only tiered partition has at most so many local bytes; return its bytes."""

    def local_bytes() -> int:
        return admin.describe_tiering().partitions[0].local_bytes

    wait_until(lambda: 0 <= local_bytes() <= bytes_max, "local retention", TIMEOUT_S, pause_s=0.2)
    return local_bytes()


def _create(admin: Admin, topic: str, store: str, local_bytes: int) -> None:
    config = {}
    if topic == "tiered":
        os.mkdir(store)
        admin.start_tiering(store)
        config["local_retention_bytes"] = local_bytes
    admin.create_topic(topic, partitions=1, replication_factor=1, config=config)


def _fill(address: str, topic: str, megabytes: int) -> float:
    """Write as fast as possible, with ``acks="all"``; return MB/s."""
    values = [os.urandom(VALUE_BYTES) for _ in range(10**6 // VALUE_BYTES)]
    with Producer(address) as producer:
        began_s = time.perf_counter()
        for sent in [producer.submit_many(topic, values, partition=0) for _ in range(megabytes)]:
            sent.result()
        return megabytes / (time.perf_counter() - began_s)


def produce_rows(folder: Path, megabytes: int, repeats: int) -> list[Row]:
    """Measure one producer's throughput, on a new broker in each turn."""
    shares = []

    def produce(topic: str) -> float:
        with tempfile.TemporaryDirectory(dir=folder) as home, ExitStack() as stack:
            broker = ServerProcess(home, flags=FLAGS)
            stack.callback(broker.stop)
            broker.start()
            admin = stack.enter_context(Admin(broker.address))
            _create(admin, topic, f"{home}/store", SEGMENT_BYTES)
            os.sync()
            rate = _fill(broker.address, topic, megabytes)
            if topic == "tiered":
                [log] = admin.describe_tiering().partitions
                shares.append(log.remote_bytes / (log.remote_bytes + log.backlog_bytes))
            return rate

    samples = interleave({topic: partial(produce, topic) for topic in _TOPICS}, repeats=repeats)
    note = f"{statistics.median(shares):.0%} uploaded meanwhile"
    what = "produce during uploads"
    return [_compare(what, samples, "MB/s", target=ratio_at_least(0.7), note=note)]


def _reassign(admin: Admin, topic: str, replicas: tuple[int, ...]) -> float:
    """Return the seconds until exactly these replicas are in sync."""
    began_s = time.perf_counter()
    admin.reassign({TopicPartition(topic, 0): replicas})
    wait_until(lambda: set(admin.describe_topic(topic).partitions[0].in_sync) == set(replicas))
    taken_s = time.perf_counter() - began_s
    wait_until(lambda: not admin.describe_cluster().troubles)
    return taken_s


def rebuild_rows(folder: Path, megabytes: int, repeats: int) -> list[Row]:
    """Measure the time to add a replica of a partition that is about 95% remote."""
    brokers = ClusterProcesses(str(folder), local_addresses(3), "tiered", flags=FLAGS)
    limit_bytes = megabytes * 10**6 // 20
    copy = folder / "2/data/data"

    def rebuild(topic: str) -> float:
        os.sync()
        taken_s = _reassign(admin, topic, (1, 2))
        _reassign(admin, topic, (1,))
        wait_until(lambda: len(list(copy.glob("*.sst"))) < 5, "the copy is deleted", pause_s=0.2)
        return taken_s

    with ExitStack() as stack:
        stack.callback(brokers.stop)
        brokers.start()
        admin = stack.enter_context(Admin(brokers.address))
        for topic in _TOPICS:
            _create(admin, topic, str(folder / "store"), limit_bytes)
            _reassign(admin, topic, (1,))
            _fill(brokers.address, topic, megabytes)
        local_bytes = wait_local_bytes(admin, max(limit_bytes + 2**20, SEGMENT_BYTES))
        samples = interleave({topic: partial(rebuild, topic) for topic in _TOPICS}, repeats=repeats)
    note = f"{megabytes:,} MB, {1 - local_bytes / megabytes / 1e6:.0%} remote"
    what = "time to rebuild a replica"
    return [_compare(what, samples, "s", target=ratio_at_most(0.2), note=note)]
