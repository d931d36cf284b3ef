"""The curves of the suites ``growth`` and ``soak`` as SVG."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bench.drawing import OURS_COLOUR, plt, save

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from bench.growth.gauge import Reading

Curves = dict[tuple[str, str], dict[str, dict[float, float]]]
"""Figures by quantity and unit, then by process or flow, then by minute."""


def over_size(part: str, curve: Mapping[int, Reading]) -> Path:
    """Draw latency and memory over the number of partitions, connections or gigabytes."""
    figure, (latency, memory) = plt.subplots(1, 2, figsize=(9, 2.8))
    sizes, readings = list(curve), curve.values()
    for label, colour, values in (
        ("send", OURS_COLOUR, [each.send_us for each in readings]),
        ("fetch", "#1d4ed8", [each.fetch_us for each in readings]),
        ("TCP echo", "#64748b", [each.echo_us for each in readings]),
    ):
        latency.plot(sizes, values, marker="o", label=label, color=colour)
    latency.set_ylabel("µs, p50")
    latency.legend(fontsize=8, ncols=3, loc="upper left")
    memory.plot(sizes, [each.memory_mib for each in readings], marker="o", color=OURS_COLOUR)
    memory.set_ylabel("MiB resident")
    for axes in (latency, memory):
        axes.set_xlabel(part)
        axes.set_ylim(0, 1.25 * axes.get_ylim()[1])
        axes.grid(visible=True, alpha=0.3)
    return save(figure, f"growth-{part}")


def over_time(curves: Curves) -> Path:
    """Draw a panel for each quantity of the soak test."""
    figure, panels = plt.subplots(-(-len(curves) // 2), 2, figsize=(9, 8), sharex=True)
    for axes, ((what, unit), lines) in zip(panels.flat, curves.items(), strict=False):
        for name, points in lines.items():
            axes.plot(list(points), list(points.values()), label=name, linewidth=1)
        axes.set_title(what, fontsize=10)
        axes.set_ylabel(unit)
        if unit == "ms":
            axes.set_yscale("log")
            axes.set_ylim(min(1, axes.get_ylim()[0]), 4 * axes.get_ylim()[1])
        else:
            axes.set_ylim(0, 1.25 * axes.get_ylim()[1])
        axes.legend(fontsize=7, ncols=3, loc="upper left")
        axes.grid(visible=True, alpha=0.3)
    for axes in panels[-1]:
        axes.set_xlabel("minutes")
    return save(figure, "soak")
