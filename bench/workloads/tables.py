"""The workloads' results as Markdown, for the terminal and the docs."""

from __future__ import annotations

from bench.report import format_number
from bench.workloads.results import (
    SUSTAINABLE,
    UNITS,
    Figures,
    Verdict,
    check_targets,
    is_lower_bound,
)
from bench.workloads.shapes import SYSTEMS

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


def markdown(figures: Figures) -> str:
    """Return the count of targets met, and a table for each group of metrics."""
    verdicts = set(check_targets(figures))

    def marked(shape: str, system: str, metric: str) -> str:
        text = format_figure(figures[shape].get(system, {}), metric)
        if Verdict(shape, system, metric, "floor", met=False) in verdicts:
            return f"**{text}** ✗"
        return text + " ✓" * (Verdict(shape, system, metric, "goal", met=True) in verdicts)

    def score(level: str) -> str:
        met = [each.met for each in verdicts if each.level == level and each.met is not None]
        return f"{sum(met)} of {len(met)} {level}s"

    lines = [
        f"StreamBus meets {score('floor')} and {score('goal')}.",
        "✗ marks a missed floor, and ✓ a goal that is met.",
    ]
    for title, metrics in _TABLES.items():
        rows = [
            [shape, *(" / ".join(marked(shape, name, m) for m in metrics) for name in SYSTEMS)]
            for shape, systems in figures.items()
            if any(metrics[0] in each for each in systems.values())
        ]
        if rows:
            head = [["Shape", *SYSTEMS.values()], ["---", *["---:"] * len(SYSTEMS)]]
            lines += ["", f"### {title} ({UNITS[metrics[0]]})", ""]
            lines += [f"| {' | '.join(row)} |" for row in head + rows]
    return "\n".join(lines)
