"""Write the Helm chart in ``deploy/kubernetes``: ``python -m tests.repository.chart_files``."""

from __future__ import annotations

import json

from streambus_broker import __version__
from streambus_broker.kubernetes.documents import documents
from streambus_broker.kubernetes.values import CHOICES
from streambus_broker.kubernetes.writing import write
from tests.repository.conftest import ROOT

FOLDER = ROOT / "deploy" / "kubernetes"
HEAD = "# Written by `python -m tests.repository.chart_files`; do not edit by hand.\n"
CHART = f"""{HEAD}apiVersion: v2
name: streambus
description: A cluster of StreamBus brokers.
type: application
version: {__version__}
appVersion: "{__version__}"
kubeVersion: ">=1.29.0-0"
"""


def values() -> str:
    """The defaults, each with what it is for."""
    lines = [HEAD.rstrip()]
    for name, choice in CHOICES.items():
        lines += ["", f"# {choice.meaning}", f"{name}: {json.dumps(choice.default)}"]
    return "\n".join(lines) + "\n"


def defaults_of_chart() -> dict[str, object]:
    """The values that the written chart has."""
    lines = (FOLDER / "values.yaml").read_text(encoding="utf-8").splitlines()
    pairs = (line.split(": ", 1) for line in lines if line and not line.startswith("#"))
    return {name: json.loads(value) for name, value in pairs}


def files() -> dict[str, str]:
    """Path within the chart → content."""
    return {
        "Chart.yaml": CHART,
        "values.yaml": values(),
        "templates/cluster.yaml": HEAD + write(documents()),
    }


if __name__ == "__main__":
    (FOLDER / "templates").mkdir(parents=True, exist_ok=True)
    for path, content in files().items():
        (FOLDER / path).write_text(content, encoding="utf-8")
