"""Commit, transaction and the takeover from a killed worker, beside Apache Kafka.

Each side is one broker with its own client, and the clients have their default settings. There is
no target: StreamBus syncs each of these writes, and Kafka does not.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import confluent_kafka

from bench.cluster.running import TOPIC, VALUE
from bench.groups.commits import RESULTS, ROUNDS, measurements, median_ms, records_needed
from bench.report import Row, compare, interleave
from streambus_broker.demo.server import ServerProcess
from streambus_client import Admin
from tests.support.kafka import SERVER_JVM, running_kafka

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_OURS, _KAFKA = "StreamBus", "Apache Kafka"
_COUNT_MAX = 10
"""Steps in a round. With 500, the transactions of confluent-kafka took several minutes."""
_WORKER = f"""
import sys
from streambus_client import Consumer

with Consumer(sys.argv[1], {TOPIC!r}, group="crew", start="earliest", commit="manual") as consumer:
    while not consumer.poll():
        continue
    print("reading", flush=True)
    while True:
        consumer.poll()
"""
_KAFKA_WORKER = f"""
import sys
from confluent_kafka import Consumer

consumer = Consumer({{
    "bootstrap.servers": sys.argv[1], "group.id": "crew", "auto.offset.reset": "earliest",
    "enable.auto.commit": False,
}})
consumer.subscribe([{TOPIC!r}])
while not consumer.poll(1):
    continue
print("reading", flush=True)
while True:
    consumer.poll(1)
"""


def rows(count: int) -> list[Row]:
    """Medians of five rounds in turns; one takeover on each side."""
    count = min(count, _COUNT_MAX)
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="streambus-bench-"))
        kafka = stack.enter_context(running_kafka(Path(directory), jvm=SERVER_JVM))
        server = ServerProcess(f"{directory}/ours")
        server.start()
        stack.callback(server.stop)
        with Admin(server.address) as admin:
            admin.create_topic(TOPIC, partitions=1)
        ours = stack.enter_context(measurements(server.address, count, replicas=1))
        theirs = stack.enter_context(_kafka_measurements(kafka, count))
        found = []
        for name, measure in theirs.items():
            samples = interleave({_OURS: ours[name], _KAFKA: measure}, repeats=ROUNDS, warm_up=True)
            what = f"{name} of one record, one broker, p50"
            found.append(compare(what, samples, "ms", ours=_OURS, baseline=_KAFKA))
        ours_s, theirs_s = _takeover_s(_WORKER, server.address), _takeover_s(_KAFKA_WORKER, kafka)
    return [
        *found,
        Row("takeover from a killed consumer", ours_s, "s", _KAFKA, theirs_s),
    ]


@contextlib.contextmanager
def _kafka_measurements(address: str, count: int) -> Iterator[dict[str, Callable[[], float]]]:
    where = {"bootstrap.servers": address}
    producer = confluent_kafka.Producer({**where, "transactional.id": "bench"})
    producer.init_transactions()
    producer.begin_transaction()
    for _ in range(records_needed(count)):
        producer.produce(TOPIC, VALUE)
    producer.commit_transaction()
    group = {"group.id": "commits", "auto.offset.reset": "earliest", "enable.auto.commit": False}
    with contextlib.closing(confluent_kafka.Consumer({**where, **group})) as consumer:
        consumer.subscribe([TOPIC])

        def transact() -> None:
            producer.begin_transaction()
            producer.produce(RESULTS, VALUE)
            offsets = consumer.position(consumer.assignment())
            producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata())
            producer.commit_transaction()

        poll = partial(consumer.poll, 1)
        yield {
            "commit": partial(median_ms, count, partial(consumer.commit, asynchronous=False), poll),
            "transaction": partial(median_ms, count, transact, poll),
        }


def _takeover_s(program: str, address: str) -> float:
    """Seconds from a worker's death until its successor, started at once, has a record."""
    _kill_once_it_reads(program, address)
    began = time.monotonic()
    _kill_once_it_reads(program, address)
    return time.monotonic() - began


def _kill_once_it_reads(program: str, address: str) -> None:
    with subprocess.Popen([sys.executable, "-c", program, address], stdout=subprocess.PIPE) as run:
        assert run.stdout is not None
        try:
            if not run.stdout.readline():
                raise RuntimeError("a worker ended before it read a record")
        finally:
            run.kill()
