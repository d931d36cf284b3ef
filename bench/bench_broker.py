"""``hatch run bench broker``: a broker's memory use, start time, pauses and disk use."""

from __future__ import annotations

import argparse
from dataclasses import replace
from typing import TYPE_CHECKING

from bench.broker import rows
from bench.broker.compaction import compaction
from bench.report import Report

if TYPE_CHECKING:
    from collections.abc import Callable

    from bench.report import Row

_OVERWRITTEN = 10  # writes per key of the compacted topic


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench broker", description=__doc__)
    parser.add_argument("--repeats", type=int, default=5, help="rounds of each measurement")
    parser.add_argument(
        "--seconds", type=float, default=10, help="how long to produce at full rate"
    )
    parser.add_argument(
        "--gigabytes", type=float, default=10, help="data on disk for the start; 0 skips it"
    )
    parser.add_argument(
        "--keys", type=int, default=1_000_000, help="keys of the compacted topic; 0 skips it"
    )
    parser.add_argument(
        "--only", choices=["memory", "start", "pauses", "compaction"], help="one part alone"
    )
    parser.add_argument("--record", action="store_true", help="save the results for the README")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    options = parser.parse_args(arguments)
    report = Report(
        "broker",
        title="Broker process",
        options={"repeats": options.repeats, "gigabytes": options.gigabytes},
    )
    parts: dict[str, Callable[[], list[Row]]] = {
        "memory": lambda: rows.memory(options.repeats),
        "start": lambda: rows.start(options.repeats, options.gigabytes),
        "pauses": lambda: rows.pauses(options.seconds),
        "compaction": lambda: compaction(options.keys, _OVERWRITTEN) if options.keys else [],
    }
    for part, measure in parts.items():
        if options.only in (None, part):
            report.add(*(replace(row, part=part) for row in measure()))
    return report.finish(save=options.record, strict=options.strict)
