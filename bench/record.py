"""Recording the published figures: the suites, the conditions for a run, and resuming one."""

from __future__ import annotations

import argparse
import importlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from typing import TYPE_CHECKING, Any, NamedTuple

import psutil

from bench import tables
from bench.report import RESULTS, machine
from bench.setups import ROOT, describe_setup, measured_commit, origin, runs_of, uncommitted_files

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


class Suite(NamedTuple):
    """A published suite's estimated duration on two cores, and what it needs."""

    minutes: int
    programs: tuple[str, ...] = ()
    disk_gb: int = 5


_KAFKA, _PEERS = ("java", "mvn"), ("nats-server", "redis-server")
SUITES = {
    "workloads": Suite(15, _KAFKA),
    "overload": Suite(16, (*_KAFKA, "go"), disk_gb=10),
    "cost": Suite(5, _KAFKA),
    "peers": Suite(4, _PEERS),
    "capacity": Suite(6),
    "cluster": Suite(5),
    "processes": Suite(1),
    "files": Suite(2),
    "queues": Suite(5, _KAFKA + _PEERS),
    "lookups": Suite(3, _PEERS),
    "storage": Suite(7),
    "raft": Suite(2),
    "removal": Suite(9, disk_gb=25),
}
"""The README's figures come first."""
_BUSY_CORES_MAX, _SAMPLE_S, _QUIET_WAIT_S = 0.4, 2, 90


class RefusedError(Exception):
    """A run would not give figures that can be published; the message says what to change."""


def _parts(suite: str) -> list[str]:
    return list(getattr(importlib.import_module(f"bench.bench_{suite}"), "PARTS", [""]))


def stale_parts(
    parts: Iterable[str], content: dict[str, Any] | None, present: tuple[str | None, str]
) -> list[str]:
    """Return the parts whose results are not from the ``present`` commit and setup."""
    runs = runs_of(content) if content else {}
    return [part for part in parts if part not in runs or origin(runs[part]) != present]


def _stale(suite: str) -> list[str]:
    path = RESULTS / f"{suite}.json"
    content = json.loads(path.read_bytes()) if path.exists() else None
    return stale_parts(_parts(suite), content, (measured_commit(), describe_setup(machine())))


def _check_tree() -> None:
    if measured_commit() is None:
        raise RefusedError("results name their commit, so record them in a git clone")
    if changed := uncommitted_files():
        raise RefusedError(f"results name their commit, so first commit {', '.join(changed)}")


def _check_needs(suites: Iterable[str]) -> None:
    free_gb = shutil.disk_usage(tempfile.gettempdir()).free / 1e9
    for name in suites:
        if missing := [each for each in SUITES[name].programs if not shutil.which(each)]:
            raise RefusedError(f"{name} needs {' and '.join(missing)} on PATH")
        if free_gb < SUITES[name].disk_gb:
            raise RefusedError(f"{name} needs {SUITES[name].disk_gb} GB in {tempfile.gettempdir()}")


def _wait_until_quiet() -> None:
    """Sample the CPUs; the load average would still count the previous suite."""
    os.sync()
    deadline_s = time.monotonic() + _QUIET_WAIT_S
    while (cores := sum(psutil.cpu_percent(_SAMPLE_S, percpu=True)) / 100) > _BUSY_CORES_MAX:
        message = f"other programs use {cores:.1f} cores; the limit is {_BUSY_CORES_MAX}"
        if time.monotonic() > deadline_s:
            raise RefusedError(message)
        print(f"waiting: {message}", file=sys.stderr)


def check_options(suite: str, arguments: Sequence[str]) -> None:
    """Refuse options that change the method, which the docs describe."""
    parser = argparse.ArgumentParser(f"hatch run bench {suite} --record", allow_abbrev=False)
    parser.add_argument("--only", nargs="+", choices=_parts(suite))
    parser.add_argument("--release", nargs="*")
    for flag in ("--record", "--strict"):
        parser.add_argument(flag, action="store_true")
    if others := parser.parse_known_args(arguments)[1]:
        raise RefusedError(f"published figures use the default options, not {' '.join(others)}")


def record_suite(suite: str, arguments: list[str]) -> int:
    """Record one suite, or some of its parts, and update the docs.

    Raises:
        RefusedError: The options, the clone or the machine are not fit for it.
    """
    check_options(suite, arguments)
    _check_tree()
    _check_needs([suite])
    _wait_until_quiet()
    if not ((facts := machine())["optimised"] and facts["accelerator"]):
        print(f"warning: this is not the usual setup: {describe_setup(facts)}", file=sys.stderr)
    try:
        code: int = importlib.import_module(f"bench.bench_{suite}").main(arguments)
    finally:
        tables.write()  # a failed suite may have saved some parts
    return code


def record_all() -> int:
    """Record every part that this commit and setup have not measured yet.

    Each suite has its own process, and the others still run if it fails.

    Raises:
        RefusedError: The clone or the machine is not fit for it.
    """
    _check_tree()
    due = {suite: parts for suite in SUITES if (parts := _stale(suite))}
    _check_needs(due)
    for at, (suite, parts) in enumerate(due.items()):
        _wait_until_quiet()
        minutes = sum(SUITES[each].minutes for each in list(due)[at:])
        print(f"== {suite}; about {minutes} minutes are left", flush=True)
        only = ["--only", *parts] if any(parts) else []
        command = [sys.executable, "-m", "bench", suite, "--record", *only]
        subprocess.run(command, cwd=ROOT, check=False)
    tables.write()
    if failed := [suite for suite in SUITES if _stale(suite)]:
        print(f"not recorded: {', '.join(failed)}; run the command again", file=sys.stderr)
        return 1
    print(f"Every figure is from commit {measured_commit()}.")
    return 0
