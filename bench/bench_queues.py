"""``hatch run bench queues``: queues, compared with Kafka's share groups, JetStream and Celery.

The method is described in docs/benchmarks/queues.md.
"""

from __future__ import annotations

import argparse
import sys
import time
from dataclasses import replace

from bench.queues import speed, waiting, workers
from bench.queues.servers import Servers
from bench.report import Report
from tests.support.kafka import KafkaMissingError

PARTS = {
    "latency": speed.latency,
    "throughput": speed.throughput,
    "spreading": speed.spreading,
    "order": speed.order,
    "memory": waiting.memory,
    "lateness": waiting.lateness,
    "worker": workers.beside_celery,
}


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench queues", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--repeats", type=int, default=3, help="rounds of each timing")
    parser.add_argument("--record", action="store_true", help="save the results for the docs")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    options = parser.parse_args(arguments)
    report = Report("queues", title="Queues", options={"repeats": options.repeats})
    with Servers() as servers:
        for part in options.only:
            began_s = time.monotonic()
            try:
                rows = PARTS[part](servers, options.repeats)
            except KafkaMissingError as error:
                print(f"part {part!r} is skipped: {error}", file=sys.stderr)
            else:
                report.add(*(replace(row, part=part) for row in rows))
                print(f"part {part!r} took {time.monotonic() - began_s:.0f} s", file=sys.stderr)
    return report.finish(save=options.record and bool(report.rows), strict=options.strict)
