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


def markdown(figures: Figures, *, verdicts: bool = True) -> str:
    """Return a table for each group of metrics; ``verdicts`` counts and marks the targets met."""
    checked = set(check_targets(figures)) if verdicts else set()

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
    lines = legend if verdicts else []
    for title, metrics in _TABLES.items():
        rows = [
            [shape, *(" / ".join(marked(shape, name, m) for m in metrics) for name in SYSTEMS)]
            for shape, systems in figures.items()
            if any(metrics[0] in each for each in systems.values())
        ]
        if rows and (verdicts or "delivered" not in metrics):  # the docs' chart shows shortfalls
            head = [["Shape", *SYSTEMS.values()], ["---", *["---:"] * len(SYSTEMS)]]
            lines += ["", f"### {title} ({UNITS[metrics[0]]})", ""]
            lines += [f"| {' | '.join(row)} |" for row in head + rows]
    return "\n".join(lines).lstrip()
