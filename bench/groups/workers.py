"""The rate of ``Consumer.run`` with an empty handler: the cost of scheduling a record."""

from __future__ import annotations

import itertools
import statistics
import tempfile
import time

from bench.cluster.running import VALUE, cluster
from bench.report import Row, at_least
from streambus_client import Admin, Consumer, Producer, Record

TOPIC = "work"
_PARTITIONS, _KEYS, _RECORDS, _RUNS = 12, 10_000, 200_000, 3


def fill(address: str, count: int) -> None:
    """Create a backlog of keyed records."""
    with Admin(address) as admin, Producer(address) as producer:
        admin.create_topic(TOPIC, partitions=_PARTITIONS)
        keys = [b"customer-%d" % (number % _KEYS) for number in range(count)]
        producer.submit_many(TOPIC, [VALUE] * count, keys).result()


def records_per_s(address: str, group: str, workers: int, count: int) -> float:
    """Handle the backlog, and time that from the first record to the last."""
    numbers, times = itertools.count(1), []

    def handle(_: Record) -> None:
        number = next(numbers)
        if number in (1, count):
            times.append(time.perf_counter())
        if number == count:
            consumer.stop()

    with Consumer(address, TOPIC, group=group, start="earliest") as consumer:
        consumer.run(handle, workers=workers)
    return count / (times[1] - times[0])


def rows() -> list[Row]:
    """Measure one worker thread, and eight."""
    found = []
    with (
        tempfile.TemporaryDirectory(prefix="streambus-bench-") as directory,
        cluster(directory) as brokers,
    ):
        fill(brokers.address, _RECORDS)
        for workers in (1, 8):
            groups = [f"workers-{workers}-{run}" for run in range(_RUNS)]
            rates = [records_per_s(brokers.address, each, workers, _RECORDS) for each in groups]
            what = f"Consumer.run, empty handler, workers={workers}"
            found.append(Row(what, statistics.median(rates), "records/s", target=at_least(100_000)))
    return found
