"""``hatch run bench soak``: checks whether a broker degrades during an hour under load.

The first sixth of the run warms up: caches fill, and retention begins. The table compares the
median of the last sixth with the median of the second.
"""

from __future__ import annotations

import argparse
from bisect import bisect_left
from itertools import pairwise

from bench.growth import plots, soak
from bench.report import Report, Row, Sample, ratio_at_most

_READINGS = 120
_STEADY = ratio_at_most(1.2)


def _series(moments: list[soak.Moment]) -> dict[tuple[str, str], list[float]]:
    """The curves by name and unit, with a point for each interval between two readings."""
    steps = list(pairwise(moments))
    return {
        ("memory", "MiB"): [now.reading.memory_mib for _, now in steps],
        ("descriptors", "open"): [now.reading.descriptors for _, now in steps],
        ("send under load, p50", "µs"): [now.reading.send_us for _, now in steps],
        ("fetch under load, p50", "µs"): [now.reading.fetch_us for _, now in steps],
        ("broker CPU time", "µs/record"): [
            1e6 * (now.processor_s - then.processor_s) / max(1, now.written - then.written)
            for then, now in steps
        ],
        ("written", "records/s"): [
            (now.written - then.written) / (now.elapsed_s - then.elapsed_s) for then, now in steps
        ],
    }


def _rows(moments: list[soak.Moment]) -> list[Row]:
    rows = []
    times_s = [each.elapsed_s for each in moments[1:]]
    second, third, sixth = (bisect_left(times_s, times_s[-1] * n / 6) for n in (1, 2, 5))
    for (what, unit), values in _series(moments).items():
        early, late = Sample(tuple(values[second : third + 1])), Sample(tuple(values[sixth:]))
        target = None if what == "written" else _STEADY
        rows.append(
            Row(f"{what}, at the end", late.median, unit, "at the beginning", early.median, target,
                sample=late, baseline_sample=early)
        )  # fmt: skip
    last = moments[-1]
    totals = (
        f"{last.written:,} records written, {last.consumed:,} consumed, {last.deleted:,} deleted"
        f" by retention; {len(moments) - 1} clients killed"
    )
    return [
        *rows,
        Row("written, whole run", last.written / last.elapsed_s, "records/s", note=totals),
    ]


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60, help="how long the load lasts")
    parser.add_argument("--record", action="store_true", help="save the results for the README")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    options = parser.parse_args(arguments)
    report = Report("soak", title="A long time under load", options={"minutes": options.minutes})
    moments = []
    for moment in soak.run_soak(60 * options.minutes, 60 * options.minutes / _READINGS):
        print(moment, flush=True)
        moments.append(moment)
    report.add(*_rows(moments))
    if options.record:
        plots.over_time([each.elapsed_s / 60 for each in moments[1:]], _series(moments))
    return report.finish(save=options.record, strict=options.strict)
