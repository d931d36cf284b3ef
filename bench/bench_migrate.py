"""``hatch run bench migrate``: copy and verify a Kafka topic, compared with a plain consumer.

Kafka and StreamBus run all the time; copier, verifier and consumer take turns. Kafka comes from
Maven's jars. Without Java, Maven or confluent-kafka the suite is skipped with a message.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import sys
import tempfile
import time
from contextlib import ExitStack
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bench.client import servers
from bench.report import Report, Row, at_least, at_most, interleave, ratio_at_least
from streambus_client import Admin
from streambus_migrate.checking.verifier import verify_topic
from streambus_migrate.clusters import open_clusters
from streambus_migrate.copying.copier import Copier
from streambus_migrate.planning import make_plan
from streambus_migrate.source.access import SecurityConfig
from streambus_migrate.source.cluster import KafkaCluster
from streambus_migrate.topics import create_target_topic
from tests.support.kafka import SERVER_JVM, KafkaMissingError, running_kafka

if TYPE_CHECKING:
    from streambus_migrate.plan import Plan

TOPIC, PARTITIONS, VALUE_BYTES = "records", 2, 1024
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class MigrationBenchmark:
    """A topic that is copied repeatedly.

    Args:
        source: Address of Kafka.
        target: Address of StreamBus.
        records: The number of records in the topic.
    """

    def __init__(self, source: str, target: str, records: int) -> None:
        self._source = source
        self._target = target
        self._megabytes = records * VALUE_BYTES / 1e6
        self._confluent: Any = import_module("confluent_kafka")
        self.grown_mib: list[float] = []
        self._fill(records)
        self._plan: Plan = asyncio.run(self._inspect_source())

    def _fill(self, records: int) -> None:
        admin = import_module("confluent_kafka.admin")
        client = admin.AdminClient({"bootstrap.servers": self._source})
        client.create_topics([admin.NewTopic(TOPIC, PARTITIONS, 1)])[TOPIC].result(30)
        producer = self._confluent.Producer(
            {"bootstrap.servers": self._source, "linger.ms": 50, "batch.size": 1_000_000}
        )
        values = [random.randbytes(VALUE_BYTES) for _ in range(1000)]  # incompressible
        for number in range(records):
            producer.produce(TOPIC, values[number % 1000], partition=number // 2000 % PARTITIONS)
            if number % 50_000 == 0:
                producer.flush()
        producer.flush()

    async def _inspect_source(self) -> Plan:
        async with KafkaCluster(self._source, SecurityConfig()) as cluster:
            return await make_plan(cluster, self._source, "", self._target, [TOPIC], 0)

    def consume(self) -> float:
        """Read everything with a plain consumer; return MB/s."""
        consumer = self._confluent.Consumer(
            {
                "bootstrap.servers": self._source, "group.id": "bench",
                "enable.auto.commit": False, "enable.partition.eof": True,
                "fetch.message.max.bytes": 8_000_000, "queued.max.messages.kbytes": 128_000,
            }
        )  # fmt: skip
        places = [self._confluent.TopicPartition(TOPIC, each, 0) for each in range(PARTITIONS)]
        began_s = time.perf_counter()
        consumer.assign(places)
        ended = 0
        while ended < PARTITIONS:
            ended += sum(each.error() is not None for each in consumer.consume(10_000, 1.0))
        rate = self._megabytes / (time.perf_counter() - began_s)
        consumer.close()
        return rate

    def copy(self) -> float:
        """Copy everything into a new topic; return MB/s."""
        with Admin(self._target) as admin:
            if any(each.name == TOPIC for each in admin.list_topics()):
                admin.delete_topic(TOPIC)
        return asyncio.run(self._copy())

    async def _copy(self) -> float:
        plan, [topic] = self._plan, self._plan.included_topics
        async with open_clusters(plan) as clusters:
            await create_target_topic(clusters.admin, clusters.checkpoints, plan, topic)
            copier = Copier(clusters, plan, [topic])
            began_s = time.perf_counter()
            copying = asyncio.create_task(copier.run(until_caught_up=True))
            early = 0.0
            while not copying.done():
                await asyncio.wait([copying], timeout=0.02)
                if not early and copier.copied_bytes > self._megabytes * 1e6 / 4:
                    early = _resident_mib()
            await copying
            passed_s = time.perf_counter() - began_s
            assert not copier.stopped, copier.stopped
        self.grown_mib.append(_resident_mib() - early)
        return self._megabytes / passed_s

    def verify(self) -> float:
        """Compare the whole copy with its source; return MB/s of the source."""
        return asyncio.run(self._verify())

    async def _verify(self) -> float:
        [topic] = self._plan.included_topics
        async with open_clusters(self._plan) as clusters:
            began_s = time.perf_counter()
            proofs = await verify_topic(clusters, self._plan, topic)
            passed_s = time.perf_counter() - began_s
        assert all(proof.is_complete for proof in proofs)
        return self._megabytes / passed_s


def _resident_mib() -> float:
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * _PAGE_BYTES / 2**20


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench migrate", description=__doc__)
    parser.add_argument("--repeats", type=int, default=5, help="rounds of each measurement")
    parser.add_argument("--records", type=int, default=500_000, help="records of 1 KiB")
    parser.add_argument("--record", action="store_true", help="save the results for the README")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    options = parser.parse_args(arguments)
    report = Report(
        "migrate",
        title="From Kafka",
        options={
            "value_bytes": VALUE_BYTES,
            "records": options.records,
            "repeats": options.repeats,
        },
    )
    with ExitStack() as stack:
        target = stack.enter_context(servers.broker())
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        try:
            if find_spec("confluent_kafka") is None:
                raise KafkaMissingError("confluent-kafka is not installed")
            source = stack.enter_context(running_kafka(folder, jvm=SERVER_JVM))
        except KafkaMissingError as error:
            print(f"nothing to move: {error}", file=sys.stderr)
            return 0
        moves = MigrationBenchmark(source, target, options.records)
        contenders = {"consumer": moves.consume, "copy": moves.copy, "verify": moves.verify}
        samples = interleave(contenders, repeats=options.repeats, warm_up=True)
        plain, copied, verified = samples.values()
        report.add(
            Row("copy", copied.median, "MB/s", target=at_least(100), sample=copied),
            Row(
                "copy, relative to a consumer", copied.median, "MB/s", "confluent-kafka",
                plain.median, ratio_at_least(0.8), "", copied, plain,
            ),
            Row(
                "verify", verified.median, "MB/s", "copy", copied.median, ratio_at_least(0.8), "",
                verified, copied,
            ),
            Row("memory growth after the first 25% of the copy", max(moves.grown_mib), "MiB",
                target=at_most(32)),
        )  # fmt: skip
    return report.finish(save=options.record, strict=options.strict)
