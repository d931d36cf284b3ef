"""``hatch run bench operations``: backup cost and benefit, and the single file's start time."""

from __future__ import annotations

import argparse
import tempfile
from dataclasses import replace
from pathlib import Path

from bench.operations import backup, disaster, single_file
from bench.report import Report

PARTS = {
    "latency": backup.latency,
    "restore": backup.restore,
    "disaster": disaster.loss,
    "file": single_file.start,
}


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench operations", description=__doc__)
    parser.add_argument("--only", choices=PARTS, action="append", help="one part; repeatable")
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--record", action="store_true", help="save the results for the README")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    options = parser.parse_args(arguments)
    report = Report("operations", title="Operations", options={"repeats": options.repeats})
    for part in options.only or PARTS:
        with tempfile.TemporaryDirectory(prefix="streambus-bench-") as folder:
            rows = PARTS[part](Path(folder), options.repeats)
        report.add(*(replace(row, part=part) for row in rows))
    return report.finish(save=options.record, strict=options.strict)
