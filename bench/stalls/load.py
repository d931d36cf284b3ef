"""Runs a workload on traced brokers, and adds up their stalls by cause."""

from __future__ import annotations

import json
import os
import time
from collections import defaultdict
from typing import TYPE_CHECKING

from bench.workloads import clusters, turn

if TYPE_CHECKING:
    from pathlib import Path

    from bench.workloads.shapes import Shape

_RETENTION = {"STREAMBUS_DEFAULT_RETENTION_MS": "30000", "STREAMBUS_RETENTION_CHECK_MS": "10000"}


def attribute(shape: Shape, system: str, seconds: float, log: Path) -> None:
    """Print the workload's figures and its stalls; ``log`` gets each stall as it happens."""
    os.environ.update(_RETENTION | dict(os.environ))
    log.write_text("", encoding="utf-8")
    with clusters.streambus(shape, ("bench.stalls.tracer", str(log))) as cluster:
        figures = turn.measure(cluster, system, shape, turn.Timing(3, seconds, 4))
        began_s = time.monotonic() - seconds
    by_cause = defaultdict(list)
    for stall in map(json.loads, log.read_text(encoding="utf-8").splitlines()):
        if stall["at"] >= began_s:
            by_cause[stall["cause"]].append(stall["ms"])
    print(", ".join(f"{name} {value:.4g}" for name, value in figures.items()))
    print("\n| Cause | Stalls | Total ms | Longest ms |\n|---|---:|---:|---:|")
    for cause, times_ms in sorted(by_cause.items(), key=lambda item: -sum(item[1])):
        print(f"| {cause} | {len(times_ms)} | {sum(times_ms)} | {max(times_ms)} |")
