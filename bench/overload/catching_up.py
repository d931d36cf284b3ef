"""The bytes that a broker reads from its files while a consumer catches up."""

from __future__ import annotations

import os
import time
from contextlib import closing
from importlib import import_module

import psutil

from bench.workloads.clients import SETUP_S_MAX, prime
from bench.workloads.clusters import streambus, wait_for
from bench.workloads.shapes import Shape
from bench.workloads.turn import new_topic

_SHAPE = Shape(1, 12, 1, 1, 0, 2000)
_RECORDS = 150_000
"""300 MB, which is far more than the broker keeps in memory."""


def read_amplification(python: str) -> float:
    """Return the bytes of the broker's read calls for each byte of the values that it served."""
    library = import_module("confluent_kafka")
    with streambus(_SHAPE, python=python) as cluster:
        job, broker = new_topic(cluster, "listener", _SHAPE, prime), psutil.Process(*cluster.pids)
        producer = library.Producer(job.kafka_settings() | {"batch.num.messages": 100})
        for number in range(1, _RECORDS + 1):
            partition = number // 100 % _SHAPE.partitions
            producer.produce(job.topic, os.urandom(_SHAPE.mean_bytes), partition=partition)
            if number % 10_000 == 0:
                producer.flush(SETUP_S_MAX)

        def is_idle() -> bool:
            before = broker.io_counters().read_chars
            time.sleep(1)
            return bool(broker.io_counters().read_chars - before < 100_000)

        wait_for("the broker's flushes to end", is_idle)
        read_bytes, served_bytes = -broker.io_counters().read_chars, 0
        with closing(library.Consumer(job.kafka_settings() | {"group.id": "unused"})) as consumer:
            consumer.assign(
                [library.TopicPartition(job.topic, each, 1) for each in range(_SHAPE.partitions)]
            )
            while served_bytes < _RECORDS * _SHAPE.mean_bytes:
                if not (records := consumer.consume(1000, SETUP_S_MAX)):
                    raise TimeoutError("the broker did not serve all records")
                served_bytes += sum(map(len, records))
        return float((read_bytes + broker.io_counters().read_chars) / served_bytes)
