"""``hatch run bench storage``: the engine beside RocksDB, LevelDB, LMDB and SQLite.

Every engine runs the standard workloads with its default settings, on the same records, in a
process of its own. The engines take turns.
"""

from __future__ import annotations

import argparse
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from typing import TYPE_CHECKING

from bench.report import Report, Sample, at_most, compare_with_all, ratio_at_most
from bench.storage.contenders import ENGINES
from bench.storage.workloads import LONGEST, SEED, Plan, measure

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bench.report import Row

OURS = "StreamBus"
SIZES = {100: 500_000, 1_000: 200_000}
"""The number of records, by the length of their values."""

FLOORS_AND_GOALS = {
    **{f"YCSB {letter}": (1.1, 0.8) for letter in "ABCDF"},
    "YCSB E": (2.1, 1),
    "random reads": (1.4, 1),
    "scan with a limit": (3, 1.5),
    "scan left early": (3, 1.5),
    "prefix": (2.5, 1.5),
    "full scan": (0.9, 0.6),
}
"""Our time as a multiple of RocksDB's, at each size. Runs vary by 15 %."""
LONGEST_MS_MAX = 20


def _measure_in_turns(plan: Plan, engines: list[str], repeats: int) -> dict[str, dict[str, Sample]]:
    """Return each workload's samples, by engine."""
    rounds: dict[str, list[dict[str, float]]] = {name: [] for name in engines}
    for turn in range(repeats):
        for name in reversed(engines) if turn % 2 else engines:
            print(f"measuring: {name}, values of {plan.value_bytes} bytes", flush=True)
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
                rounds[name].append(process.submit(measure, name, plan).result())
    return {
        what: {name: Sample.of_rounds(what, [x[what] for x in rounds[name]]) for name in engines}
        for what in rounds[OURS][0]
    }


def _rows(what: str, value_bytes: int, samples: dict[str, Sample]) -> Iterator[Row]:
    unit = "ms" if what == LONGEST else "µs"
    for row in compare_with_all(f"{value_bytes} B: {what}", samples, unit, ours=OURS):
        if what == LONGEST and row.baseline_name in ("RocksDB", ""):
            yield replace(row, target=at_most(LONGEST_MS_MAX))
        elif what in FLOORS_AND_GOALS and row.baseline_name == "RocksDB":
            floor, goal = FLOORS_AND_GOALS[what]
            yield replace(row, target=ratio_at_most(floor), note=f"goal: {ratio_at_most(goal)}")
        else:
            yield row


def main(arguments: list[str]) -> int:
    """Run the suite; return an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench storage", description=__doc__)
    peers = [name for name in ENGINES if name != OURS]
    add = parser.add_argument
    add("--peers", nargs="*", choices=peers, default=peers, help="the engines to compare with")
    add("--scale", type=float, default=1, help="multiplies the records and the operations")
    add("--seconds", type=float, default=0.6, help="scales the limits of the timed workloads")
    add("--repeats", type=int, default=2, help="measurements of each engine")
    add("--record", action="store_true", help="save the results")
    add("--strict", action="store_true", help="exit 1 if a floor is missed")
    options = parser.parse_args(arguments)
    if options.scale < 0.001 or options.repeats < 1:
        parser.error("--scale must be at least 0.001, and --repeats at least 1")
    shown = {"scale": options.scale, "seconds": options.seconds, "repeats": options.repeats}
    report = Report("storage", "The storage engine beside others", shown, seed=SEED)
    operations = round(100_000 * options.scale)
    for value_bytes, records in SIZES.items():
        plan = Plan(round(records * options.scale), value_bytes, operations, options.seconds)
        measured = _measure_in_turns(plan, [OURS, *options.peers], options.repeats)
        for what, samples in measured.items():
            report.add(*_rows(what, value_bytes, samples))
    return report.finish(save=options.record, strict=options.strict)
