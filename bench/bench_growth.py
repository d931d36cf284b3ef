"""``hatch run bench growth``: latency and memory over partitions, connections and data on disk.

Broker, client and a TCP echo share one core, so that no wake-up blurs the latency. The part
``gigabytes`` writes 50 GB to the temporary directory, and leaves at least 20 GB free.
"""

from __future__ import annotations

import argparse
import statistics
import time
from dataclasses import replace

from bench.client import servers
from bench.growth import plots, sizes
from bench.growth.gauge import Reading, monitored_broker
from bench.report import Report, Row, ratio_at_most

_PARTS = {
    "partitions": (sizes.partitions, (10, 100, 1_000, 2_500, 5_000, 10_000)),
    "connections": (sizes.connections, (1, 100, 1_000, 2_500, 5_000)),
    "gigabytes": (sizes.gigabytes, (1, 5, 10, 20, 30, 40, 50)),
}
_ADMIT_ALL = (
    "--connections-per-address-max=10000",
    "--connections-new-per-address-per-s-max=10000",
)
_SETTLE_S = 2.0
_FLAT = ratio_at_most(1.2)


def _curve(part: str) -> dict[int, Reading]:
    grow, steps = _PARTS[part]
    curve = {}
    with servers.one_core(), monitored_broker(*_ADMIT_ALL) as gauge:
        for size in grow(gauge.address, steps):
            time.sleep(_SETTLE_S)
            curve[size] = gauge.read()
            print(f"{size:,} {part}: {curve[size]}", flush=True)
    return curve


def _rows(part: str, curve: dict[int, Reading]) -> list[Row]:
    """Compare the largest size with the smallest; latency is relative to the TCP echo's."""
    small, large = curve[min(curve)], curve[max(curve)]
    at, beside = f"{max(curve):,} {part}", f"with {min(curve):,}:"
    line = statistics.linear_regression([*curve], [each.memory_mib for each in curve.values()])
    return [
        Row(f"{at}: send, p50", large.send_us / large.echo_us, "× echo", beside,
            small.send_us / small.echo_us, _FLAT),
        Row(f"{at}: fetch, p50", large.fetch_us / large.echo_us, "× echo", beside,
            small.fetch_us / small.echo_us, _FLAT),
        Row(f"{at}: memory", large.memory_mib, "MiB", beside, small.memory_mib),
        Row(f"memory per additional {part.removesuffix('s')}", 1024 * line.slope, "KiB"),
    ]  # fmt: skip


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench growth", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=_PARTS, default=_PARTS)
    parser.add_argument("--record", action="store_true", help="save the results for the README")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    options = parser.parse_args(arguments)
    report = Report("growth", title="A broker grows", options={"value_bytes": 100})
    for part in options.only:
        curve = _curve(part)
        if len(curve) < 2:
            continue  # not enough disk space; already reported
        report.add(*(replace(row, part=part) for row in _rows(part, curve)))
        if options.record:
            plots.over_size(part, curve)
    return report.finish(save=options.record and bool(report.rows), strict=options.strict)
