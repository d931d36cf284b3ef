"""``hatch run bench frames``: JSON records into polars, compared with confluent-kafka on Kafka.

Both topics hold the same keyed records, and the programs take turns. Each time runs from opening
the client to a complete frame, which is then checked. The baselines join no group, never wait for a
timeout, and read only values; ``read_topic`` also builds its metadata columns.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import confluent_kafka
import msgspec
import polars as pl
from confluent_kafka import admin as kafka_admin

from bench.client import servers
from bench.report import Report, Row, compare, interleave, ratio_at_least
from streambus_client import Admin, Producer, read_topic
from tests.support.kafka import SERVER_JVM, KafkaBroker, KafkaMissingError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

TOPIC, PARTITIONS = "orders", 4
LOOP = "Kafka, json.loads"
_QUERY = """
import re, sys, duckdb
from streambus_client import read_topic
schema = {"country": "string", "amount": "float64"} if sys.argv[2] == "given" else None
rows = read_topic(sys.argv[1], "orders", schema=schema)
groups = duckdb.sql("select count(*), sum(amount) from rows group by country").fetchall()
peak_kib = re.search(r"VmHWM:\\s*(\\d+)", open("/proc/self/status").read())[1]
print(sum(count for count, _ in groups), peak_kib)
"""


def _orders(count: int) -> tuple[list[bytes], list[bytes]]:
    """Values of about 100 bytes, and their keys."""
    keys = [b"customer-%d" % (n % 1000) for n in range(count)]
    form = b'{"id":%d,"customer":"%s","country":"%s","amount":%.2f,"quantity":%d,"paid":true}'
    countries = (b"DE", b"FR", b"US")
    return [
        form % (n, key, countries[n % 3], n % 9999 / 100, n % 7) for n, key in enumerate(keys)
    ], keys


def _fill(address: str, values: list[bytes], keys: list[bytes]) -> None:
    with Producer(address) as producer:
        for value, key in zip(values, keys, strict=True):
            producer.submit(TOPIC, value, key=key)


def _fill_kafka(address: str, values: list[bytes], keys: list[bytes]) -> None:
    options = {"bootstrap.servers": address, "log_level": 0}
    client = kafka_admin.AdminClient(options)
    client.create_topics([kafka_admin.NewTopic(TOPIC, PARTITIONS, 1)])[TOPIC].result()
    producer = confluent_kafka.Producer({**options, "queue.buffering.max.messages": 0})
    for value, key in zip(values, keys, strict=True):
        producer.produce(TOPIC, value, key)
    producer.flush()


def _messages(consumer: Any, count: int) -> Iterator[list[Any]]:
    while count:
        messages = consumer.consume(min(count, 10_000), timeout=30)
        if not messages:
            raise RuntimeError("Kafka has too few records")
        count -= len(messages)
        yield messages


def _loop(loads: Callable[[bytes], Any], batches: Iterator[list[Any]]) -> pl.DataFrame:
    return pl.concat(pl.DataFrame([loads(each.value()) for each in batch]) for batch in batches)


def _ndjson(batches: Iterator[list[Any]]) -> pl.DataFrame:
    return pl.read_ndjson(b"\n".join([each.value() for batch in batches for each in batch]))


def _rate(frame: pl.DataFrame, count: int, began: float) -> float:
    took_s = time.perf_counter() - began
    if not frame["id"].sort().equals(pl.int_range(count, eager=True)):
        raise RuntimeError("the frame does not hold each record once")
    return count / took_s


def _read(address: str, count: int) -> float:
    began = time.perf_counter()
    return _rate(pl.DataFrame(read_topic(address, TOPIC)), count, began)


def _read_kafka(address: str, count: int, build: Callable[..., pl.DataFrame]) -> float:
    began = time.perf_counter()
    consumer = confluent_kafka.Consumer(
        {
            "bootstrap.servers": address,
            "group.id": "frames",
            "enable.auto.commit": False,
            "fetch.queue.backoff.ms": 1,  # by default, a full queue stops fetching for a second
            "fetch.wait.max.ms": 10,
            "log_level": 0,
        }
    )
    try:
        consumer.assign([confluent_kafka.TopicPartition(TOPIC, n, 0) for n in range(PARTITIONS)])
        return _rate(build(_messages(consumer, count)), count, began)
    finally:
        consumer.close()


def _speed(address: str, count: int, repeats: int) -> list[Row]:
    with (
        tempfile.TemporaryDirectory() as folder,
        KafkaBroker(Path(folder), "", jvm=SERVER_JVM) as kafka,
    ):
        _fill(address, *_orders(count))
        _fill_kafka(kafka.address, *_orders(count))
        what, theirs = "read_topic into polars", partial(_read_kafka, kafka.address, count)
        baselines = {
            LOOP: partial(theirs, partial(_loop, json.loads)),
            "Kafka, msgspec": partial(theirs, partial(_loop, msgspec.json.decode)),
            "Kafka, read_ndjson": partial(theirs, _ndjson),
        }
        turns = {what: partial(_read, address, count), **baselines}
        rates = interleave(turns, repeats=repeats, warm_up=True)
    beside = partial(compare, what, rates, "records/s", ours=what)
    return [
        beside(baseline=each, target=ratio_at_least(5) if each == LOOP else None)
        for each in baselines
    ]


def _memory(address: str, count: int) -> list[Row]:
    """The peak resident memory of a process that aggregates a growing topic with DuckDB."""
    rows, orders, written = [], _orders(count), 0
    for total in (2 * count, 8 * count):
        while written < total:
            _fill(address, *orders)
            written += count
        for schema in ("inferred", "given"):
            output = subprocess.check_output([sys.executable, "-c", _QUERY, address, schema])
            counted, peak_kib = map(int, output.split()[-2:])
            if counted != total:
                raise RuntimeError(f"DuckDB counted {counted} of {total} records")
            what = f"peak memory, DuckDB over {total:,} records, schema {schema}"
            rows.append(Row(what, peak_kib / 1024, "MiB"))
    return rows


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parts = ("speed", "memory")
    parser = argparse.ArgumentParser(prog="hatch run bench frames", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=parts, default=parts)
    parser.add_argument("--repeats", type=int, default=5, help="rounds of each timing")
    parser.add_argument("--records", type=int, default=1_000_000, help="records in the topic")
    parser.add_argument("--record", action="store_true", help="save the results for the docs")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    options = parser.parse_args(arguments)
    settings = {"records": options.records, "repeats": options.repeats}
    report = Report("frames", title="Data frames", options=settings)
    measure = {"speed": partial(_speed, repeats=options.repeats), "memory": _memory}
    for part in options.only:
        with servers.broker() as address, Admin(address) as admin:
            admin.create_topic(TOPIC, partitions=PARTITIONS)
            try:
                rows = measure[part](address, options.records)
            except KafkaMissingError as error:
                print(f"part {part!r} is skipped: {error}", file=sys.stderr)
            else:
                report.add(*(replace(row, part=part) for row in rows))
    return report.finish(save=options.record and bool(report.rows), strict=options.strict)
