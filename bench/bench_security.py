"""``hatch run bench security``: the overhead of TLS and grants."""

from __future__ import annotations

import argparse
from dataclasses import replace
from functools import partial

from bench.report import Report
from bench.security import connections, cost

PARTS = ("plain", "cost", "connections", "short")


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench security", description=__doc__)
    parser.add_argument("--repeats", type=int, default=5, help="rounds of each measurement")
    parser.add_argument("--sends", type=int, default=2000, help="round trips in each round")
    parser.add_argument("--records", type=int, default=500_000, help="records in each round")
    parser.add_argument("--short", type=int, default=100_000, help="short connections")
    parser.add_argument("--only", nargs="+", choices=PARTS, help="parts of the suite")
    parser.add_argument("--record", action="store_true", help="save the results for the README")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    options = parser.parse_args(arguments)
    report = Report(
        "security",
        title="Security",
        options={"value_bytes": 100, "records": options.records, "repeats": options.repeats},
    )
    repeats = options.repeats
    for part, measure in (
        ("plain", partial(cost.without_certificates, repeats)),
        ("cost", partial(cost.authorization_cost, repeats)),
        ("cost", partial(cost.round_trips, repeats, options.sends)),
        ("cost", partial(cost.bulk, repeats, options.records)),
        ("connections", partial(connections.memory)),
        ("connections", partial(connections.stalls, repeats)),
        ("short", partial(connections.connection_churn, options.short)),
    ):
        if part in (options.only or PARTS):
            report.add(*(replace(row, part=part) for row in measure()))
    return report.finish(save=options.record, strict=options.strict)
