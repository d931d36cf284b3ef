"""``hatch run bench versions``: this version compared with an earlier version on this machine.

The earlier version comes from git. By default that is the last version in which standalone and
cluster brokers were separate programs.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import subprocess
import sys
import tempfile
import venv
import zipfile
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from bench.report import BENCH, Report, at_most, compare, interleave, ratio_at_least, ratio_at_most
from bench.versions.environments import PROGRAMS, VersionProcess

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bench.report import Target

SINGLE_BROKER = "d22ac96"
NOT_SLOWER = ratio_at_most(1.05)
"""The noise between two runs of the same version."""
_ROWS: tuple[tuple[str, str, str, Target | None], ...] = (
    *((name, what, unit, None) for name, what, unit in PROGRAMS),
    ("start", "start: exec to first acknowledged record", "s", NOT_SLOWER),
    ("ready", "start: exec to /health/ready", "s", ratio_at_most(0.75)),
    ("send", "send acks=1, one core (p50)", "µs", NOT_SLOWER),
    ("fetch", "fetch one ready record, one core (p50)", "µs", NOT_SLOWER),
    ("idle", "idle CPU per second, single broker", "ms", at_most(8)),
    ("idle_of_three", "idle CPU per second, each of three brokers", "ms", at_most(8)),
)
_WORKER_ROWS = (
    ("worker", "streambus worker, empty jobs", "jobs/s", ratio_at_least(0.85)),
    ("worker_queues", "streambus worker, two queues (0.8.0: one)", "jobs/s", ratio_at_least(0.85)),
)
"""These need 0.8.0 or later, so they run only if ``--only`` names them."""


def _install(commit: str, directory: Path) -> str:
    """Install an earlier version with its dependencies, and return its interpreter."""
    packed = subprocess.run(
        ["git", "archive", "--format=zip", commit, "packages"],
        check=True,
        capture_output=True,
        cwd=BENCH.parent,
    )
    with zipfile.ZipFile(io.BytesIO(packed.stdout)) as archive:
        archive.extractall(directory / "tree")
    venv.create(directory / "environment", with_pip=True)
    python = str(directory / "environment" / "bin" / "python")
    packages = map(str, sorted((directory / "tree" / "packages").iterdir()))
    subprocess.run([python, "-m", "pip", "install", "-q", *packages], check=True)
    return python


@contextlib.contextmanager
def both_versions(
    commit: str, python: str | None
) -> Iterator[dict[str, tuple[VersionProcess, VersionProcess]]]:
    """Start ``this`` version and a commit's version, each on all cores and on one core."""
    with (
        tempfile.TemporaryDirectory(prefix="streambus-bench-") as name,
        contextlib.ExitStack() as stack,
    ):
        directory = Path(name)
        earlier = python or _install(commit, directory)
        sides = {}
        for version, interpreter in (("this", sys.executable), (commit, earlier)):
            compiled = str(directory / "compiled" / version)
            sides[version] = (
                VersionProcess(interpreter, compiled),
                VersionProcess(interpreter, compiled, "--one-core"),
            )
            for side in sides[version]:
                stack.callback(side.close)
        yield sides


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench versions", description=__doc__)
    parser.add_argument("--commit", default=SINGLE_BROKER, help="the version to compare with")
    parser.add_argument("--python", help="an interpreter with that version; created by default")
    parser.add_argument("--repeats", type=int, default=7, help="rounds of each measurement")
    parser.add_argument("--only", nargs="+", choices=[each[0] for each in _ROWS + _WORKER_ROWS])
    parser.add_argument("--record", action="store_true", help="save the results for the README")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    options = parser.parse_args(arguments)
    report = Report(
        "versions",
        title="This version and an earlier one",
        options={"repeats": options.repeats, "commit": options.commit},
    )
    with both_versions(options.commit, options.python) as sides:
        for name, what, unit, target in _ROWS + _WORKER_ROWS if options.only else _ROWS:
            if options.only is None or name in options.only:
                contenders = {
                    key: partial(several["one core" in what].measure, name)
                    for key, several in sides.items()
                }
                rounds = options.repeats if "idle" not in name else min(3, options.repeats)
                samples = interleave(contenders, repeats=rounds, warm_up=name in ("start", "ready"))
                row = compare(
                    what, samples, unit, ours="this", baseline=options.commit, target=target
                )
                report.add(replace(row, part=name))
    return report.finish(save=options.record, strict=options.strict)
