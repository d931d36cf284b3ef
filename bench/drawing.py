"""Shared plotting code: setting up matplotlib for SVG, and saving a plot."""

from __future__ import annotations

from typing import TYPE_CHECKING

import matplotlib as mpl
from matplotlib import pyplot as plt

from bench.report import PLOTS

if TYPE_CHECKING:
    from pathlib import Path

__all__ = ["OURS_COLOUR", "plt", "save"]

mpl.use("svg")
mpl.rcParams["svg.hashsalt"] = "streambus"  # the same figures give the same file
mpl.rcParams["svg.fonttype"] = "none"  # text stays text

OURS_COLOUR = "#c2410c"


def save(figure: plt.Figure, name: str) -> Path:
    """Write ``plots/<name>.svg`` and close the figure."""
    PLOTS.mkdir(parents=True, exist_ok=True)
    path = PLOTS / f"{name}.svg"
    figure.tight_layout()
    figure.savefig(path, metadata={"Date": None})
    plt.close(figure)
    return path
