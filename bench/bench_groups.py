"""``hatch run bench groups``: a consumer group on three brokers of one machine.

    hatch run bench groups                           # everything, a few minutes
    hatch run bench groups --only commits --commits 400
    hatch run bench groups --only moves --partitions 12

Commits and transactions are compared with a ``send`` with ``acks=all`` to the same brokers, in
interleaved rounds. Failovers are measured in seconds: until other members read a lost member's
partitions, and until commits resume after a coordinator's death.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from typing import TYPE_CHECKING

from bench.groups import beside_kafka, commits, isolation, many, moves, workers
from bench.report import Report
from tests.support.kafka import KafkaMissingError

if TYPE_CHECKING:
    from bench.report import Row

PARTS = ("commits", "moves", "many", "isolation", "workers", "kafka")


def main(arguments: list[str]) -> int:
    """Measure the selected parts, print the table, and save the results."""
    parser = argparse.ArgumentParser(
        prog="hatch run bench groups",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--commits", type=int, default=100, help="commits in each of 25 rounds")
    parser.add_argument(
        "--partitions", type=int, default=100, help="partitions of the shared topic"
    )
    parser.add_argument("--groups", type=int, default=1000, help="groups of ten members each")
    parser.add_argument("--record", action="store_true", help="save the results for the README")
    given = parser.parse_args(arguments)
    options = {
        "commits": given.commits, "partitions": given.partitions, "groups": given.groups
    }  # fmt: skip
    report = Report("groups", title="A consumer group", options=options)

    def add(part: str, rows: list[Row]) -> None:
        report.add(*(replace(row, part=part) for row in rows))
        for row in rows:
            print(f"{row.what}: {row.figure:.4g} {row.unit}", flush=True)

    if "commits" in given.only:
        add("commits", commits.rows(given.commits))
    if "moves" in given.only:
        add("moves", moves.rows(given.partitions))
    if "many" in given.only:
        add("many", many.rows(given.groups))
    if "isolation" in given.only:
        add("isolation", isolation.rows())
    if "workers" in given.only:
        add("workers", workers.rows())
    if "kafka" in given.only:
        try:
            add("kafka", beside_kafka.rows(given.commits))
        except KafkaMissingError as error:
            print(f"nothing is measured beside Kafka: {error}")
    return report.finish(save=given.record)
