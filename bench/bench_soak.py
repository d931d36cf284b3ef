"""``hatch run bench soak``: checks whether a service degrades during an hour of mixed load.

The first sixth of the run warms up: caches fill, and retention begins. The table compares the
median of the last sixth with the median of the second. A run that fails or is interrupted still
reports its readings, and exits with 1.
"""

from __future__ import annotations

import argparse
import traceback

from bench.growth import plots
from bench.growth.flows import FLOWS
from bench.growth.soak import Reading, running_soak
from bench.report import Report, Row, Sample, at_most, format_number, ratio_at_most

_INTERVAL_S = 30
_READINGS_MIN = 12
_STEADY = ratio_at_most(1.2)
_MEMORY_MB_MAX = 125


def _totals(reading: Reading) -> str:
    return ", ".join(f"{count:,} {what}" for what, count in reading.totals.items())


def _print(reading: Reading) -> None:
    minute, peak_mb = reading.elapsed_s / 60, reading.peak_mb
    print(
        f"minute {minute:.2f}: load {reading.load:.2f}, peak {peak_mb:.0f} MB, {_totals(reading)}"
    )
    for (what, unit), figures in reading.panels.items():
        listed = ", ".join(f"{name} {format_number(each)}" for name, each in figures.items())
        print(f"  {what} ({unit}): {listed}", flush=True)


def _curves(readings: list[Reading]) -> plots.Curves:
    curves: plots.Curves = {}
    for reading in readings:
        for panel, figures in reading.panels.items():
            for name, figure in figures.items():
                curves.setdefault(panel, {}).setdefault(name, {})[reading.elapsed_s / 60] = figure
    return curves


def _rows(readings: list[Reading]) -> list[Row]:
    rows = []
    for (what, unit), lines in _curves(readings).items():
        for name, points in lines.items():
            values, sixth = tuple(points.values()), max(1, len(points) // 6)
            early, late = Sample(values[sixth : 2 * sixth] or values), Sample(values[-sixth:])
            target = None if what == "CPU" else _STEADY
            rows.append(
                Row(f"{what}, {name}", late.median, unit, "after warm-up", early.median, target,
                    sample=late, baseline_sample=early)
            )  # fmt: skip
    last, loads = readings[-1], Sample(tuple(each.load for each in readings))
    return [
        *rows,
        Row("peak memory of any process", last.peak_mb, "MB", target=at_most(_MEMORY_MB_MAX)),
        Row("load average", loads.median, "tasks", note=f"at most {loads.high:.1f}", sample=loads),
        Row("duration", last.elapsed_s / 60, "minutes", note=_totals(last)),
    ]


def _run(seconds: float, readings: list[Reading]) -> Row:
    """Append each reading as it is taken; return the row of the records that were never read."""
    count = max(_READINGS_MIN, round(seconds / _INTERVAL_S))
    with running_soak(seconds, retention_s=min(max(40, seconds / 20), 180)) as soak:
        for turn in range(1, count + 1):
            soak.wait_until(seconds * turn / count)
            readings.append(soak.read())
            _print(readings[-1])
            soak.replace_reader()
        unread = soak.drain()
        print("never read:", unread, flush=True)
    note = f"of {sum(flow.count_due(seconds) for flow in FLOWS):,}; {count} consumers killed"
    return Row("never read", sum(unread.values()), "records", target=at_most(0), note=note)


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60, help="how long the load lasts")
    parser.add_argument("--record", action="store_true", help="save the results and the plot")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    options = parser.parse_args(arguments)
    report = Report("soak", title="A long time under load", options={"minutes": options.minutes})
    readings: list[Reading] = []
    try:
        outcome = _run(60 * options.minutes, readings)
    except (Exception, KeyboardInterrupt) as error:
        if not readings:
            raise
        traceback.print_exc()
        outcome = Row("the run failed", 1, "error", target=at_most(0), note=type(error).__name__)
    report.add(*_rows(readings), outcome)
    code = report.finish(save=options.record, strict=options.strict)
    if options.record:
        plots.over_time(_curves(readings))
    return code if outcome.met else 1
