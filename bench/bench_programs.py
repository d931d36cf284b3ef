"""``hatch run bench programs``: per-record calls, compared with confluent-kafka on Kafka.

Both systems run all the time, and the programs take turns. Kafka comes from Maven's jars. If Java,
Maven or confluent-kafka is missing, the parts that need them are skipped with a message.
"""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace

from bench.programs import beside_kafka, waiting
from bench.report import Report
from tests.support.kafka import KafkaMissingError

PARTS = ("one", "waiting", "three")


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench programs", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--repeats", type=int, default=5, help="rounds of each measurement")
    parser.add_argument("--records", type=int, default=500_000, help="records in each round")
    parser.add_argument("--record", action="store_true", help="save the results for the README")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    options = parser.parse_args(arguments)
    report = Report(
        "programs",
        title="A record at a time",
        options={"value_bytes": 100, "records": options.records, "repeats": options.repeats},
    )
    measure = {
        "one": lambda: beside_kafka.one_broker(options.records, options.repeats),
        "waiting": lambda: waiting.rows(options.repeats),
        "three": lambda: beside_kafka.three_brokers(options.records, options.repeats),
    }
    for part in options.only:
        try:
            report.add(*(replace(row, part=part) for row in measure[part]()))
        except KafkaMissingError as error:
            print(f"part {part!r} is skipped: {error}", file=sys.stderr)
    return report.finish(save=options.record and bool(report.rows), strict=options.strict)
