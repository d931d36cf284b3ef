"""Keeps the figures of different machines and interpreters apart.

The parts of a suite can be recorded separately, so one results file can hold several *setups*.
A setup is a machine, an interpreter and the accelerator's state. Each table and chart shows one.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from typing import Any

_OVERLOADED_LOAD_PER_CORE = 2
"""A benchmark's own clients and servers stay below this load average."""
_BUILD = {True: "optimised", False: "not optimised", None: "build not recorded"}
_ACCELERATOR = {True: "on", False: "off", None: "not recorded"}


def describe_setup(machine: dict[str, Any]) -> str:
    """Return the caption of a table; results with equal captions may share one."""
    text = "{cpu}, {cores} cores, {implementation} {python}".format_map(machine)
    text += f" ({_BUILD[machine.get('optimised')]}),"
    text += f" accelerator {_ACCELERATOR[machine.get('accelerator')]}."
    if machine.get("load_average_1_min", 0) > _OVERLOADED_LOAD_PER_CORE * machine["cores"]:
        text += " **The machine was overloaded, so times and rates are unreliable.**"
    return text


def split_by_setup(content: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Split the content of a results file into one content for each caption."""
    setups: dict[str, dict[str, Any]] = {}
    for row in content["rows"]:
        run = content.get("parts", {}).get(row.get("part"), content)
        empty = {**content, **run, "rows": []}
        setups.setdefault(describe_setup(run["machine"]), empty)["rows"].append(row)
    return setups


def same_interpreter(python: str) -> str:
    """Check an argument that names a baseline's interpreter, and return it.

    Raises:
        argparse.ArgumentTypeError: It cannot run, or is another build than this interpreter.
    """
    command = [python, "-c", "import sys; print(sys.version, end='')"]
    try:
        version = subprocess.check_output(command, text=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise argparse.ArgumentTypeError(f"cannot run {python}: {error}") from error
    if version != sys.version:
        raise argparse.ArgumentTypeError(
            f"both releases need the same interpreter: {version} is not {sys.version}"
        )
    return python
