"""Remote reads by confluent-kafka, from one StreamBus broker and one Kafka broker."""

from __future__ import annotations

import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from bench.report import Row, compare, interleave, ratio_at_least, ratio_at_most
from bench.tier.writes import FLAGS, SEGMENT_BYTES, TIMEOUT_S, VALUE_BYTES, wait_local_bytes
from streambus_broker.demo.cluster import local_addresses
from streambus_broker.demo.server import ServerProcess
from streambus_client import Admin
from tests.support.kafka import SERVER_JVM, KafkaBroker, jars_of
from tests.support.waiting import wait_until

TOPIC, READERS, SEEKS = "bench", 50, 9
_TAIL_BYTES = SEGMENT_BYTES + 2**21
"""Written after the measured records, because both systems keep their last segment local."""
_KAFKA = """
remote.log.storage.system.enable=true
remote.log.storage.manager.class.name=org.apache.kafka.server.log.remote.storage.LocalTieredStorage
remote.log.metadata.manager.listener.name=PLAINTEXT
remote.log.manager.task.interval.ms=1000
rsm.config.dir={folder}/store
rlmm.config.remote.log.metadata.topic.replication.factor=1
rlmm.config.remote.log.metadata.topic.min.isr=1
rlmm.config.remote.log.metadata.topic.num.partitions=1
log.retention.check.interval.ms=1000
log.initial.task.delay.ms=0
"""
_kafka = import_module("confluent_kafka")


class Server(NamedTuple):
    """A broker whose first ``records`` records are only in its remote store."""

    pid: int
    address: str
    records: int

    def fill(self) -> None:
        """Write the records, in batches of 200 KB."""
        settings = {"bootstrap.servers": self.address, "batch.num.messages": 200, "linger.ms": 100}
        producer, value = _kafka.Producer(settings), os.urandom(VALUE_BYTES)
        for count in range(1, self.records + _TAIL_BYTES // VALUE_BYTES + 1):
            producer.produce(TOPIC, value, partition=0)
            if count % 20_000 == 0:
                producer.flush()
        producer.flush()

    def replay(self) -> float:
        """Read all remote records; return MB/s."""
        with self._connect() as consumer:
            return self.records * VALUE_BYTES / 1e6 / _read(consumer, 0, self.records)

    def first_record(self) -> float:
        """Return the median ms from assigning a remote offset until its record arrives."""
        times_s = []
        for step in reversed(range(SEEKS)):  # backwards, so that read-ahead does not help
            with self._connect() as consumer:
                times_s.append(_read(consumer, step * self.records // SEEKS, 1))
        return 1000 * statistics.median(times_s)

    def memory(self) -> float:
        """Return the broker's peak resident MB while each reader replays a part of the log."""
        share, process = self.records // READERS, psutil.Process(self.pid)
        with ExitStack() as stack, ThreadPoolExecutor(READERS) as pool:
            consumers = [stack.enter_context(self._connect(2000)) for _ in range(READERS)]
            reads = [pool.submit(_read, one, at * share, share) for at, one in enumerate(consumers)]
            peak_bytes: int = process.memory_info().rss
            while wait(reads, 0.01).not_done:
                peak_bytes = max(peak_bytes, process.memory_info().rss)
            for each in reads:
                each.result()
        return peak_bytes / 1e6

    def _connect(self, prefetch_records: int = 100_000) -> closing[Any]:
        consumer = _kafka.Consumer(
            {
                "bootstrap.servers": self.address,
                "group.id": "bench",
                "enable.auto.commit": False,
                "auto.offset.reset": "error",
                "queued.min.messages": prefetch_records,
                "fetch.queue.backoff.ms": 10,  # the default idles for a second after a full queue
            }
        )
        consumer.get_watermark_offsets(_kafka.TopicPartition(TOPIC, 0), TIMEOUT_S)
        return closing(consumer)


def _read(consumer: Any, offset: int, count: int) -> float:
    """Read ``count`` records from an offset; return the seconds taken."""
    began_s, stop = time.perf_counter(), offset + count
    consumer.assign([_kafka.TopicPartition(TOPIC, 0, offset)])
    while offset < stop:
        records = consumer.consume(min(1000, stop - offset), TIMEOUT_S)
        if not records or records[-1].error() or records[-1].offset() != offset + len(records) - 1:
            raise RuntimeError(f"the records from offset {offset} did not arrive in order")
        offset += len(records)
    return time.perf_counter() - began_s


def _start_streambus(folder: Path, stack: ExitStack, records: int) -> Server:
    [address] = local_addresses(1)
    broker = ServerProcess(str(folder), flags=(*FLAGS, "--kafka-listen", address))
    stack.callback(broker.stop)
    broker.start()
    server = Server(broker.pid, address, records)
    with Admin(broker.address) as admin:
        (folder / "store").mkdir()
        admin.start_tiering(str(folder / "store"))
        admin.create_topic(TOPIC, partitions=1, config={"local_retention_bytes": 1})
        server.fill()
        wait_local_bytes(admin, _TAIL_BYTES)
    return server


def _start_kafka(folder: Path, stack: ExitStack, records: int) -> Server:
    (folder / "store").mkdir(parents=True)
    plugins = tuple(jars_of(Path(__file__).with_name("pom.xml")).iterdir())
    broker = stack.enter_context(KafkaBroker(folder, _KAFKA, jvm=SERVER_JVM, plugins=plugins))
    module = import_module("confluent_kafka.admin")
    admin = module.AdminClient({"bootstrap.servers": broker.address})
    config = {
        "remote.storage.enable": "true",
        "local.retention.bytes": "1",
        "segment.bytes": str(SEGMENT_BYTES),
    }
    admin.create_topics([module.NewTopic(TOPIC, 1, 1, config=config)])[TOPIC].result()
    server = Server(broker.pid, broker.address, records)
    server.fill()
    wait_until(
        lambda: min(int(each.stem) for each in broker.data.glob(f"{TOPIC}-0/*.log")) >= records,
        "Kafka deletes its local segments",
        TIMEOUT_S,
        pause_s=0.2,
    )
    return server


def rows(folder: Path, megabytes: int, repeats: int) -> list[Row]:
    """Measure replay, the time to the first record, and memory."""
    measurements = (
        ("replay from a folder", Server.replay, "MB/s", ratio_at_least(0.6)),
        ("time to the first remote record", Server.first_record, "ms", ratio_at_most(2)),
        (f"memory with {READERS} remote readers", Server.memory, "MB", ratio_at_most(0.5)),
    )
    records, made = megabytes * 10**6 // VALUE_BYTES, []
    with ExitStack() as stack:
        servers = {
            "ours": _start_streambus(folder / "ours", stack, records),
            "Kafka": _start_kafka(folder / "kafka", stack, records),
        }
        os.sync()
        for what, measure, unit, target in measurements:
            turns = {name: partial(measure, server) for name, server in servers.items()}
            samples = interleave(turns, repeats=repeats, warm_up=measure is Server.replay)
            made.append(compare(what, samples, unit, ours="ours", baseline="Kafka", target=target))
    return made
