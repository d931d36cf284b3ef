"""``hatch run bench tier``: tiered storage in a folder, beside Kafka's and an untiered topic."""

from __future__ import annotations

import argparse
import tempfile
from dataclasses import replace
from pathlib import Path

from bench.report import Report
from bench.tier import reads, writes
from tests.support.kafka import KafkaMissingError

PARTS = {
    "reads": (reads.rows, 600),
    "produce": (writes.produce_rows, 1500),
    "rebuild": (writes.rebuild_rows, 3000),
}
"""Each part's measurement, and the megabytes of its topic."""


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench tier", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="parts to run")
    parser.add_argument("--repeats", type=int, default=3, help="rounds of each measurement")
    parser.add_argument("--scale", type=float, default=1, help="factor for the topics' sizes")
    parser.add_argument("--record", action="store_true", help="save the results for the docs")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a floor is missed")
    options = parser.parse_args(arguments)
    given = {"scale": options.scale, "repeats": options.repeats}
    report = Report("tier", title="Tiered storage", options=given)
    for part in options.only:
        measure, megabytes = PARTS[part]
        with tempfile.TemporaryDirectory(prefix="streambus-bench-") as folder:
            try:
                rows = measure(Path(folder), round(megabytes * options.scale), options.repeats)
            except KafkaMissingError as error:
                print(f"skipped {part}: {error}")
            else:
                report.add(*(replace(row, part=part) for row in rows))
    return report.finish(save=options.record, strict=options.strict)
