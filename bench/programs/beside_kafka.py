"""The rows in which StreamBus and Apache Kafka take turns: one broker of each, or three."""

from __future__ import annotations

import tempfile
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from bench.client import servers
from bench.cluster.running import cluster
from bench.programs import floors
from bench.programs.contenders import Confluent, StreamBus
from bench.report import (
    Row,
    at_least,
    compare,
    compare_latencies,
    interleave,
    ratio_at_least,
    ratio_at_most,
)
from tests.support.kafka import SERVER_JVM, KafkaBroker, KafkaMissingError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bench.report import Target

KAFKA, TUNED = "Kafka", "Kafka, tuned"
_JOINING = """
process.roles=broker
node.id={node}
controller.quorum.voters=1@127.0.0.1:{controller}
listeners=PLAINTEXT://127.0.0.1:{{port}}
"""
_SENDS = 300
_WARMING_SENDS = 20_000
"""Java optimises a method after some 15,000 calls."""


@contextmanager
def _kafka_cluster(count: int) -> Iterator[str]:
    """Run Kafka brokers, of which the first is the controller too; give their addresses."""
    if find_spec("confluent_kafka") is None:
        raise KafkaMissingError("confluent-kafka is not installed")
    brokers: list[KafkaBroker] = []
    with ExitStack() as stack:
        for node in range(1, count + 1):
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            settings = ""
            if brokers:
                settings = _JOINING.format(node=node, controller=brokers[0].controller_port)
            broker = KafkaBroker(folder, settings, jvm=SERVER_JVM)
            brokers.append(stack.enter_context(broker))
        yield ",".join(broker.address for broker in brokers)


def _send_latency_rows(
    what: str, ours: StreamBus, theirs: Confluent, repeats: int, p99: Target | None = None
) -> list[Row]:
    mine, other = partial(ours.send, _SENDS), partial(theirs.send, _SENDS)
    return compare_latencies(what, mine, KAFKA, other, repeats=repeats, p99=p99)


def one_broker(records: int, repeats: int) -> list[Row]:
    """Producers and consumers, a call for each record.

    Raises:
        KafkaMissingError: Java, Maven or confluent-kafka is missing.
    """
    with _kafka_cluster(1) as kafka, servers.broker() as broker:
        ours, theirs = StreamBus(broker), Confluent(kafka)
        in_turns = partial(interleave, repeats=repeats, warm_up=True)
        plain = in_turns({
            "submit": partial(ours.produce, records),
            "await submit": partial(ours.produce_async, records),
            KAFKA: partial(theirs.produce, records),
            floors.BARE: partial(floors.submit, records),
        })  # fmt: skip
        full = in_turns({
            "submit with key and headers": partial(ours.produce, records, full=True),
            KAFKA: partial(theirs.produce, records, full=True),
        })  # fmt: skip
        read = in_turns({
            "for record in consumer": partial(ours.iterate, records),
            "poll": partial(ours.poll, records),
            KAFKA: partial(theirs.poll, records),
            TUNED: partial(theirs.poll, records, tuned=True),
            floors.BARE: partial(floors.iterate, records),
        })  # fmt: skip
        rows = []
        for samples, ratio, rate in ((plain, 1, 600_000), (full, 0.8, 0), (read, 3, 1_000_000)):
            peers = [name for name in samples if name in (KAFKA, TUNED)]
            for what in [name for name in samples if name not in (*peers, floors.BARE)]:
                if rate:
                    rows.append(Row(what, samples[what].median, "records/s", target=at_least(rate)))
                beside = partial(compare, what, samples, "records/s", ours=what)
                rows += [beside(baseline=peer, target=ratio_at_least(ratio)) for peer in peers]
                rows += [beside(baseline=floors.BARE)] if floors.BARE in samples else []
        theirs.send(_WARMING_SENDS)
        rows += _send_latency_rows("send, acks=1", ours, theirs, repeats)
        synced = StreamBus(broker, "all"), Confluent(kafka, "all")
        return rows + _send_latency_rows("send, acks=all, synced", *synced, repeats)


def three_brokers(records: int, repeats: int) -> list[Row]:
    """Throughput and latency of a partition with three replicas; raises as `one_broker`."""
    modes: dict[Literal[1, "all"], str] = {1: "acks=1", "all": "acks=all, synced"}
    rows = []
    with (
        _kafka_cluster(3) as kafka,
        tempfile.TemporaryDirectory(prefix="streambus-bench-") as directory,
        cluster(directory, partitions=0) as brokers,
    ):
        for acks, mode in modes.items():
            ours, theirs = StreamBus(brokers.address, acks), Confluent(kafka, acks)
            if acks == 1:
                theirs.send(_WARMING_SENDS)
            what = f"three brokers: submit, {mode}"
            turns = {what: partial(ours.produce, records), KAFKA: partial(theirs.produce, records)}
            rates = interleave(turns, repeats=repeats, warm_up=True)
            once, half = ratio_at_least(1), ratio_at_most(0.5)
            rows.append(compare(what, rates, "records/s", ours=what, baseline=KAFKA, target=once))
            rows += _send_latency_rows(f"three brokers: send, {mode}", ours, theirs, repeats, half)
    return rows
