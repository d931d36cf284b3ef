"""``hatch run bench stalls``: how long each request, page and job holds a large broker's loop.

The figures are CPU time of the loop's thread, so the machine need not be quiet.
With ``--load``, the suite instead attributes each stall of a workload, which needs a quiet machine.
"""

from __future__ import annotations

import argparse
import multiprocessing
import re
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bench.report import Report, Row, at_most
from bench.stalls import load, probe, requests
from bench.workloads.shapes import parse_shape
from streambus_client import Admin, Producer

if TYPE_CHECKING:
    from collections.abc import Callable
    from multiprocessing.connection import Connection

_TARGET = at_most(50)


class _Run:
    """Fills a probed broker, and measures one action after the other."""

    def __init__(self, child: Connection, options: argparse.Namespace) -> None:
        self.rows: list[Row] = []
        self._child = child
        self._options = options
        self._collection_ms = 0.0

    def _call(self, *message: Any) -> Any:
        self._child.send(message)
        return self._child.recv()

    def _longest(self) -> probe.Longest:
        found: probe.Longest = self._call("longest")
        self._collection_ms = max(self._collection_ms, found.collection_ms)
        return found

    def _measure(self, what: str, action: Callable[[], object], *, always: bool = False) -> None:
        if not (always or re.search(self._options.only, what)):
            return
        self._longest()
        action()
        step_ms, collection_ms, functions = self._longest()
        self.rows.append(Row(what, step_ms, "ms", target=_TARGET))
        if self._options.profile and step_ms > _TARGET.limit / 2:
            print(f"{what}: {step_ms:.0f} ms, gc {collection_ms:.0f}: {functions}", file=sys.stderr)

    def measure_all(self, backup_folder: str) -> None:
        """Measure the creation of the topics, everything that reads them, and their deletion."""
        options, measure = self._options, self._measure
        address, kafka, http = self._call("addresses")
        topics = [f"topic-{number}" for number in range(options.topics)]
        groups = [f"group-{number}" for number in range(options.groups)]
        numbers = range(options.partitions // options.topics)
        ask = partial(requests.call_kafka, kafka)
        if options.profile:
            self._call("profile")
        requests.get(http, "/health")
        measure(
            "create topics",
            partial(ask, *requests.create_topics_request(topics, numbers)),
            always=True,
        )
        with Producer(address) as producer:
            for number in numbers[:100]:
                producer.submit(topics[0], b"record", partition=number)
        with Admin(address, request_timeout_ms=requests.TIMEOUT_S * 1000) as admin:
            admin.reset_group(requests.WIDE_GROUP, {})  # creates the coordination log
            self._call("add_groups", groups, topics[0])
            for name, action in requests.native(admin, topics, numbers).items():
                measure(f"native: {name}", action, always=name.startswith("reset"))
        for request, version in requests.kafka_requests(topics, numbers, groups):
            name = type(request).__name__.removesuffix("Request")
            measure(f"Kafka: {name}", partial(ask, request, version))
        for path in requests.pages(topics[0]):
            measure(f"GET {path}", partial(requests.get, http, path))
        with Admin(address) as admin:
            admin.start_backup(backup_folder)
        self._call("run_job", "backup")  # opens the repository
        for name in self._call("jobs"):
            measure(f"job: {name}", partial(self._call, "run_job", name))
        self.rows.append(Row("garbage collection", self._collection_ms, "ms", target=_TARGET))
        self._call("collect_everything")
        self.rows.append(Row("a forced full collection", self._longest().step_ms, "ms"))
        measure("delete topics", partial(ask, *requests.delete_topics_request(topics)))
        measure("job: coordinate, after the deletion", partial(self._call, "run_job", "coordinate"))


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench stalls", description=__doc__)
    parser.add_argument("--partitions", type=int, default=10_000, help="partitions in total")
    parser.add_argument("--topics", type=int, default=1, help="topics that share the partitions")
    parser.add_argument("--groups", type=int, default=50_000, help="consumer groups")
    parser.add_argument("--only", default="", help="a regular expression that selects rows")
    parser.add_argument("--profile", action="store_true", help="print the functions of long steps")
    parser.add_argument("--record", action="store_true", help="save the results for the README")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    parser.add_argument("--load", type=parse_shape, help="a shape of the suite `workloads`")
    parser.add_argument("--system", choices=("listener", "native"), default="listener")
    parser.add_argument("--seconds", type=float, default=60, help="the duration of the load")
    parser.add_argument("--log", type=Path, help="a file for the details of the load's stalls")
    options = parser.parse_args(arguments)
    if options.load:
        with tempfile.TemporaryDirectory(prefix="streambus-bench-") as folder:
            log = options.log or Path(folder, "stalls.jsonl")
            load.attribute(options.load, options.system, options.seconds, log)
        return 0
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    run = _Run(ours, options)
    with tempfile.TemporaryDirectory(prefix="streambus-bench-") as folder, ours:
        child = context.Process(target=probe.serve, args=(f"{folder}/data", theirs))
        child.start()
        theirs.close()
        try:
            run.measure_all(tempfile.mkdtemp(dir=folder))
        finally:
            child.kill()
            child.join()
    sizes = {name: getattr(options, name) for name in ("partitions", "topics", "groups")}
    report = Report("stalls", title="Longest step of the event loop", options=sizes)
    report.add(*run.rows)
    return report.finish(save=options.record, strict=options.strict)
