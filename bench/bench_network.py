"""``hatch run bench network``: producer, consumer and queue worker on distant and slow lines.

Each runs beside confluent-kafka, against one broker and through the same proxy. Both clients have
their default settings, except that confluent-kafka's producer is made idempotent.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import time
from concurrent.futures import ProcessPoolExecutor
from typing import TYPE_CHECKING

import confluent_kafka

from bench.broker.rows import running_broker
from bench.report import Report, Row, Sample, ratio_at_least
from streambus_client import Admin, Consumer, Producer, QueueConsumer
from tests.support.line import Line
from tests.support.ports import free_ports

if TYPE_CHECKING:
    from collections.abc import Iterator

_LINES = {"2ms": (2, None), "30ms": (30, None), "80ms": (80, None), "5mbit": (30, 5)}
_RECORDS, _SLOW_RECORDS, _RECORD_BYTES = 40_000, 2_000, 1000
_JOBS, _WARM_UP_JOBS, _JOB_S = 200, 50, 0.01
_TIMEOUT_S = 60
_FLOOR, _GOAL = 0.8, 1.2


def _produce(address: str, topic: str, count: int) -> float:
    values = [os.urandom(_RECORD_BYTES) for _ in range(count)]
    with Producer(address) as producer:
        producer.send(topic, b"connect")
        began = time.perf_counter()
        for value in values:
            producer.submit(topic, value)
        producer.flush(_TIMEOUT_S)
        return count / (time.perf_counter() - began)


def _produce_kafka(address: str, topic: str, count: int) -> float:
    values = [os.urandom(_RECORD_BYTES) for _ in range(count)]
    producer = confluent_kafka.Producer({"bootstrap.servers": address, "enable.idempotence": True})
    producer.produce(topic, b"connect")
    producer.flush(_TIMEOUT_S)
    began = time.perf_counter()
    for value in values:
        producer.produce(topic, value)
    producer.flush(_TIMEOUT_S)
    return count / (time.perf_counter() - began)


def _until_timeout() -> Iterator[None]:
    deadline = time.monotonic() + _TIMEOUT_S
    while time.monotonic() < deadline:
        yield
    raise TimeoutError("records are missing")


def _consume(address: str, topic: str, count: int) -> float:
    with Consumer(address, topic) as consumer:
        consumer.positions()
        began, read = time.perf_counter(), 0
        consumer.seek(topic, 0, 1)
        for _ in _until_timeout():
            read += len([record.value for record in consumer.poll(500, timeout=1)])
            if read >= count:
                break
        return count / (time.perf_counter() - began)


def _consume_kafka(address: str, topic: str, count: int) -> float:
    options = {"bootstrap.servers": address, "group.id": "unused", "enable.auto.commit": False}
    with confluent_kafka.Consumer(options) as consumer:
        start = confluent_kafka.TopicPartition(topic, 0, 1)
        consumer.get_watermark_offsets(start, _TIMEOUT_S)
        began, read = time.perf_counter(), 0
        consumer.assign([start])
        for _ in _until_timeout():
            read += len([each.value() for each in consumer.consume(min(500, count - read), 1)])
            if read >= count:
                break
        return count / (time.perf_counter() - began)


class _Jobs:
    """Runs jobs that sleep, and measures their rate after a warm-up."""

    def __init__(self) -> None:
        self._ends: list[float] = []

    def handle(self, _record: object) -> None:
        if not self.rate():
            time.sleep(_JOB_S)
            self._ends.append(time.perf_counter())

    def rate(self) -> float:
        """Jobs per second; 0 until enough have run."""
        ends = self._ends[_WARM_UP_JOBS:]
        return _JOBS / (ends[_JOBS] - ends[0]) if len(ends) > _JOBS else 0.0


def _work(address: str, topic: str, _count: int) -> float:
    jobs = _Jobs()
    with QueueConsumer(address, topic, group=topic) as queue, queue.running(jobs.handle):
        for _ in _until_timeout():
            time.sleep(0.05)
            if jobs.rate():
                break
    return jobs.rate()


def _work_kafka(address: str, topic: str, _count: int) -> float:
    jobs = _Jobs()
    with confluent_kafka.ShareConsumer({"bootstrap.servers": address, "group.id": topic}) as queue:
        queue.subscribe([topic])
        for _ in _until_timeout():
            for record in queue.poll(1):
                jobs.handle(record)
            if jobs.rate():
                break
    return jobs.rate()


_CLIENTS = {
    "producer": (_produce, _produce_kafka),
    "consumer": (_consume, _consume_kafka),
    "queue worker": (_work, _work_kafka),
}


def _measure(rtt_ms: int, mbit: int | None, repeats: int) -> Iterator[Row]:
    """Run the clients in a child process, so that they do not share the proxy's interpreter."""
    listen, count = f"127.0.0.1:{free_ports(1)[0]}", _SLOW_RECORDS if mbit else _RECORDS
    with (
        Line(rtt_ms, mbit) as line,
        running_broker("--listen", listen, "--advertise", address := line.proxy(listen)),
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as child,
        Admin(address) as admin,
    ):
        topics = [f"t{number}" for number in range(2 * repeats)]
        for topic in topics:
            admin.create_topic(topic, partitions=1)
            admin.create_queue(topic, topic)
        for name, clients in _CLIENTS.items():
            rates = tuple(
                child.submit(client, address, topic, count).result()
                for client, topic in zip(clients * repeats, topics, strict=True)
            )
            if any(admin.offsets(topic)[0].latest != count + 1 for topic in topics):
                raise RuntimeError("a producer has lost or repeated records")
            ours, theirs = Sample(rates[::2]), Sample(rates[1::2])
            yield Row(
                f"{name}, {rtt_ms} ms" + (f", {mbit} Mbit/s" if mbit else ""),
                ours.median, "records/s", "confluent-kafka", theirs.median, ratio_at_least(_FLOOR),
                f"goal {_GOAL} × {'met' if ours.median >= _GOAL * theirs.median else 'missed'}",
                ours, theirs,
            )  # fmt: skip


def main(arguments: list[str]) -> int:
    """Run the suite, and return its exit code."""
    parser = argparse.ArgumentParser(prog="bench network", description=__doc__)
    parser.add_argument("--lines", nargs="+", choices=_LINES, default=list(_LINES))
    parser.add_argument("--repeats", type=int, default=2)
    parser.add_argument("--strict", action="store_true", help="exit with 1 if a floor is missed")
    parser.add_argument("--record", action="store_true", help="keep the results")
    options = parser.parse_args(arguments)
    report = Report("network", "Distant and slow lines", {"repeats": options.repeats})
    for name in options.lines:
        report.add(*_measure(*_LINES[name], options.repeats))
    return report.finish(save=options.record, strict=options.strict)
