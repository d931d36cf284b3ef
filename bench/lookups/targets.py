"""The names of the suite's figures, and their floors and goals."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from bench.report import Row, at_least, at_most, ratio_at_least, ratio_at_most

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

BLOCKING, ASYNC, TASKS = "one blocking get, p50", "one async get, p50", "64 tasks"
LARGE_BATCHES = "one blocking get from large batches, p50"
CPU, MEMORY, REBUILD = "CPU per indexed record", "memory with a million keys", "rebuild"
RESULT = "empty job from send to result, p50"
_TARGETS = {
    (BLOCKING, "Redis"): (ratio_at_most(3.5), ratio_at_most(1.5)),
    (ASYNC, "Redis"): (ratio_at_most(3.5), ratio_at_most(1.5)),
    (LARGE_BATCHES, "Redis"): (ratio_at_most(8), ratio_at_most(5)),
    (TASKS, "Redis"): (ratio_at_least(0.35), ratio_at_least(1)),
    (RESULT, "Celery"): (ratio_at_most(1), ratio_at_most(0.5)),
    (CPU, ""): (at_most(8), at_most(4)),
    (MEMORY, ""): (at_most(120), at_most(100)),
    (REBUILD, ""): (at_least(100_000), at_least(500_000)),
}
"""The floor and the goal, by figure and baseline."""


def with_targets(rows: Iterable[Row]) -> Iterator[Row]:
    """Yield each row. A row with targets is yielded twice: with its floor, and with its goal."""
    for row in rows:
        if (targets := _TARGETS.get((row.what, row.baseline_name))) is None:
            yield row
            continue
        for note, target in zip(("floor", "goal"), targets, strict=True):
            yield replace(row, note=note, target=target)
