"""``hatch run bench ledger``: Python calls and bytecodes per small batch, summed over the brokers.

The counts repeat within a few percent on a busy machine, but depend on Python's minor version and
omit work done in C. Stages in brackets depend on time, and are not in the total. Linux only.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import psutil

from bench.ledger.rounds import Rounds, Shape
from bench.ledger.wire import TOPIC
from bench.report import BENCH, machine
from bench.workloads import shapes
from bench.workloads.clients import SETUP_S_MAX
from bench.workloads.clusters import Cluster, streambus, wait_for

if TYPE_CHECKING:
    from collections.abc import Iterator

SHAPES = {
    "service": Shape(1, 12, 4, 2, 3, 1, 1, 500),
    "fan-in": Shape(1, 12, 100, 1, 100, 1, 1, 200),
    "fleet": Shape(1, 100, 20, 0, 10, 50, 2, 200),
    "replicated-keyed": Shape(3, 100, 2, 1, 30, 1, 3, 1000),
}
RECORDED = BENCH / "ledger/counts.json"
_WORK_BATCHES, _ROUND_COST_BATCHES = 1600, 12
"""Each shape gets about equal work; a round has the fixed cost of a dozen batches."""


class Entry(NamedTuple):
    """What one function of one broker spent on a stage, per batch."""

    stage: str
    function: str
    calls: float
    bytecodes: float


def setup_mismatch() -> str | None:
    """Why counts taken here cannot be compared with the recorded ones; None if they can."""
    if (sys.platform, sys.implementation.cache_tag) != ("linux", "cpython-314"):
        return (
            "the counts are recorded on Linux with CPython 3.14; other versions' bytecodes differ"
        )
    return None if machine()["accelerator"] else "the counts are recorded with the accelerator"


def count(shape: Shape, python: str = sys.executable) -> list[Entry]:
    """Run a shape on new brokers of the StreamBus that ``python`` has installed."""
    load = shapes.Shape(*shape[:4], 0, shape.mean_bytes)
    round_cost = (shape.requests * shape.batches + _ROUND_COST_BATCHES) * shape.brokers
    with ExitStack() as stack:
        # The data stays in memory, so that the disk's timing does not change the counts.
        home = stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
        cluster = stack.enter_context(streambus(load, ("bench.ledger.tracer", home), python, home))
        _create_topic(cluster, load)
        rounds = Rounds(shape, cluster.kafka_address.split(","), stack)
        rounds.warm_up()
        _toggle_counting(cluster, home)
        batches = sum(rounds.run(_suspended(cluster)) for _ in range(_WORK_BATCHES // round_cost))
        rows = _toggle_counting(cluster, home)
    return [Entry(*row[:2], row.calls / batches, row.bytecodes / batches) for row in rows]


def total(entries: list[Entry]) -> int:
    """Return the bytecodes per batch, without the stages that depend on time."""
    return round(sum(each.bytecodes for each in entries if not each.stage.startswith("(")))


def describe(entries: list[Entry], top: int) -> str:
    """Return a table of the stages, and of the ``top`` most expensive functions."""

    def lines(labels: list[str], limit: int | None) -> Iterator[str]:
        calls, bytecodes = Counter[str](), Counter[str]()
        for label, entry in zip(labels, entries, strict=True):
            calls.update({label: entry.calls})
            bytecodes.update({label: entry.bytecodes})
        for label, executed in bytecodes.most_common(limit):
            yield f"{executed:8.0f} bytecodes{calls[label]:8.2f} calls  {label}"

    stages = lines([each.stage for each in entries], None)
    functions = lines([f"{each.stage}: {each.function}" for each in entries], top)
    return "\n".join([*stages, "", *functions])


def _create_topic(cluster: Cluster, load: shapes.Shape) -> None:
    admin, brokers = cluster.admin(load), load.brokers
    replicas = [[(p + i) % brokers + 1 for i in range(brokers)] for p in range(load.partitions)]
    library = import_module("confluent_kafka.admin")
    topic = library.NewTopic(TOPIC, load.partitions, replica_assignment=replicas)
    admin.create_topics([topic], operation_timeout=SETUP_S_MAX)[TOPIC].result()
    partition = import_module("confluent_kafka").TopicPartition
    ends = {partition(TOPIC, each): library.OffsetSpec.latest() for each in range(load.partitions)}

    def has_leaders() -> bool:
        # The listing replaces librdkafka's cached metadata, which may be from a lagging broker.
        is_listed = TOPIC in admin.list_topics(timeout=SETUP_S_MAX).topics
        return is_listed and not any(x.exception() for x in admin.list_offsets(ends).values())

    wait_for("the leaders", has_leaders)


def _signal_when_idle(pid: int, number: int) -> None:
    process = psutil.Process(pid)
    while (status := process.status()) != psutil.STATUS_SLEEPING:
        assert status != psutil.STATUS_ZOMBIE, "a broker has exited"
        time.sleep(0.001)
    os.kill(pid, number)


@contextmanager
def _suspended(cluster: Cluster) -> Iterator[None]:
    for pid in cluster.pids:
        _signal_when_idle(pid, signal.SIGSTOP)
        os.waitid(os.P_PID, pid, os.WSTOPPED)
    yield
    for pid in cluster.pids:
        os.kill(pid, signal.SIGCONT)


def _toggle_counting(cluster: Cluster, home: str) -> list[Entry]:
    rows: list[Entry] = []
    for pid in cluster.pids:
        _signal_when_idle(pid, signal.SIGRTMIN)
    for path in (Path(home, str(pid)) for pid in cluster.pids):
        wait_for("a broker's counts", path.exists)
        rows += map(Entry._make, json.loads(path.read_bytes()))
        path.unlink()
    return rows


def main(arguments: list[str]) -> int:
    """Run the suite; return an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench ledger", description=__doc__)
    parser.add_argument("--shapes", nargs="+", choices=SHAPES, default=list(SHAPES))
    parser.add_argument("--top", type=int, default=0, help="also list this many functions")
    either = parser.add_mutually_exclusive_group().add_argument
    either("--python", default=sys.executable, help="count the StreamBus of this interpreter")
    either("--record", action="store_true", help="keep the totals as the baseline of the tests")
    options = parser.parse_args(arguments)
    if options.record and (mismatch := setup_mismatch()):
        parser.error(mismatch)
    totals = json.loads(RECORDED.read_bytes())
    for name in options.shapes:
        entries = count(SHAPES[name], options.python)
        print(f"{name}: {total(entries)} bytecodes per batch (recorded: {totals.get(name)})")
        print(describe(entries, options.top), flush=True)
        totals[name] = total(entries)
    if options.record:
        RECORDED.write_text(json.dumps(totals, indent=2) + "\n", encoding="utf-8")
    return 0
