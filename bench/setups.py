"""The code, machine and interpreter behind a result.

The parts of a suite can be recorded separately, so each has its own *run*: a time, a commit, a
machine and options. A *setup* is a machine, an interpreter and the accelerator's state.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path
from typing import Any

Run = dict[str, Any]

ROOT = Path(__file__).resolve().parents[1]
_MEASURED = ("packages", "bench", ":!bench/results", ":!*.md")
"""The files that can change a figure."""


def _git(root: Path, *arguments: str) -> str:
    """Run git on the measured files; the output is empty outside a clone."""
    command = ["git", *arguments, "--", *_MEASURED]
    try:
        return subprocess.check_output(command, cwd=root, text=True, stderr=subprocess.DEVNULL)
    except OSError, subprocess.CalledProcessError:
        return ""


def measured_commit(root: Path = ROOT) -> str | None:
    """Return the last commit that changed the measured code; committing results keeps it."""
    return _git(root, "log", "-1", "--format=%H")[:10] or None


def uncommitted_files(root: Path = ROOT) -> list[str]:
    """Return the measured files that differ from the commit."""
    return [line[3:] for line in _git(root, "status", "--porcelain").splitlines()]


def describe_setup(machine: dict[str, Any]) -> str:
    """Describe a setup; figures are comparable if their descriptions are equal."""
    text = "{cpu}, {cores} cores, {implementation} {python}".format_map(machine)
    build = "optimised" if machine["optimised"] else "not optimised"
    return f"{text} ({build}), accelerator {'on' if machine['accelerator'] else 'off'}"


def origin(run: Run) -> tuple[str | None, str]:
    """Return the commit and the setup of a run."""
    return run.get("commit"), describe_setup(run["machine"])


def runs_of(content: dict[str, Any]) -> dict[str, Run]:
    """Return the run of each part of a results file; a suite without parts has the part ""."""
    return content.get("parts") or {"": content}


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
