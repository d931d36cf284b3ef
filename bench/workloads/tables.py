"""The workloads' results as Markdown, for the terminal and the docs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bench.report import format_number
from bench.workloads.results import (
    SUSTAINABLE,
    UNITS,
    Figures,
    Verdict,
    check_targets,
    from_rows,
    is_lower_bound,
)
from bench.workloads.shapes import SYSTEMS

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

_TABLES = {
    "Latency, p50 / p99": ("p50", "p99"),
    "Delivered to each group": ("delivered",),
    "Sustainable rate": (SUSTAINABLE,),
    "Backlog read": ("backlog read",),
    "CPU, brokers / clients": ("broker CPU", "client CPU"),
    "Peak memory of one broker": ("memory",),
}


def format_figure(figures: dict[str, float], metric: str) -> str:
    """Format one figure."""
    if metric not in figures:
        return "–"
    value = figures[metric]
    rounded = round(value, 0 if value >= 10 else 2 if UNITS[metric] == "cores" else 1)
    return "≥" * is_lower_bound(figures, metric) + format_number(rounded)


def format_range(rows: list[dict[str, Any]], shape: str, system: str, metric: str) -> str:
    """Format a figure's lowest and highest round, to follow its median; empty for one round."""
    what = f"{shape}: {system}: {metric}"
    if not any(row["what"] == what and len(row["repeats"]) > 1 for row in rows):
        return ""
    low, high = from_rows(rows, min)[shape][system], from_rows(rows, max)[shape][system]
    return f" [{format_figure(low, metric)}–{format_figure(high, metric)}]"


def describe_rounds(content: dict[str, Any]) -> str:
    """Say how many rounds the latencies come from, and how long these were."""
    runs = {
        (len(row["repeats"]), content["parts"][row["part"]]["options"]["seconds"])
        for row in content["rows"]
        if row["what"].endswith("p99")
    }
    rounds = " or ".join(
        f"{'one round' if count == 1 else f'median [range] of {count} rounds'} of {seconds:g} s"
        for count, seconds in sorted(runs)
    )
    return rounds and f"Latency: {rounds}."


def published(content: dict[str, Any], *, resources: bool) -> str:
    """Return the docs' tables for one setup; ``resources`` adds CPU and memory."""
    figures = from_rows(content["rows"])

    def cell(shape: str, system: str, metric: str) -> str:
        median = format_figure(figures[shape].get(system, {}), metric)
        return median + format_range(content["rows"], shape, system, metric)

    # The chart shows any shortfall in the delivered rate.
    omitted = ["delivered"] if resources else ["delivered", "broker CPU", "memory"]
    return "\n".join([describe_rounds(content), *_tables(figures, cell, omitted)]).lstrip()


def markdown(figures: Figures) -> str:
    """Return the terminal's tables, which count and mark the targets met."""
    checked = set(check_targets(figures))

    def marked(shape: str, system: str, metric: str) -> str:
        text = format_figure(figures[shape].get(system, {}), metric)
        if Verdict(shape, system, metric, "floor", met=False) in checked:
            return f"**{text}** ✗"
        return text + " ✓" * (Verdict(shape, system, metric, "goal", met=True) in checked)

    def score(level: str) -> str:
        met = [each.met for each in checked if each.level == level and each.met is not None]
        return f"{sum(met)} of {len(met)} {level}s"

    legend = [
        f"StreamBus meets {score('floor')} and {score('goal')}.",
        "✗ marks a missed floor, and ✓ a goal that is met.",
    ]
    return "\n".join([*legend, *_tables(figures, marked)])


def _tables(
    figures: Figures, cell: Callable[[str, str, str], str], omitted: Collection[str] = ()
) -> list[str]:
    """Return the lines of a table for each group of metrics."""
    lines = []
    for title, metrics in _TABLES.items():
        rows = [
            [shape, *(" / ".join(cell(shape, name, m) for m in metrics) for name in SYSTEMS)]
            for shape, systems in figures.items()
            if any(metrics[0] in each for each in systems.values())
        ]
        if rows and metrics[0] not in omitted:
            corner = f"{title} ({UNITS[metrics[0]]})"
            head = [[corner, *SYSTEMS.values()], ["---", *["---:"] * len(SYSTEMS)]]
            lines += ["", *(f"| {' | '.join(row)} |" for row in head + rows)]
    return lines
