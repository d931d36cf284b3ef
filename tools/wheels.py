"""Checks that the plain install, and the tests on a Mac, need no compiler: ``hatch run wheels``.

pip takes a library's newest release even if only an older one has a wheel. So the check first
resolves the newest releases for each platform, and then requires a wheel of exactly those.
"""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import tomllib

from tools import ROOT

PYTHONS = ("3.14", "3.15")
MACHINES = ("x86_64", "aarch64")
SYSTEMS = ("manylinux_2_28", "unknown-linux-musl", "apple-darwin")
OLDEST_MACOS = "13.0"
TEST_PYTHONS = ("3.14",)
OLDEST_MACOS_FOR_TESTS = "14.0"


def problem_of(requirements: str, platform: str, python: str, macos: str = OLDEST_MACOS) -> str:
    """Return why the requirements cannot be installed from wheels; empty if they can."""
    command = [sys.executable, "-m", "uv", "pip", "compile", "-", "--no-header", "--no-annotate"]
    command += ["--python", sys.executable, "--python-platform", platform]
    for flags in ([], ["--only-binary=:all:"]):
        done = subprocess.run(
            [*command, "--python-version", python, *flags],
            env=os.environ | {"MACOSX_DEPLOYMENT_TARGET": macos},
            input=requirements, capture_output=True, text=True, check=False,
        )  # fmt: skip
        if done.returncode:
            return f"FAILED\n{done.stderr}"
        requirements = done.stdout
    return ""


def requirements_of_tests() -> str:
    """The libraries that ``hatch run test`` installs besides those of the packages."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    return "\n".join(project["tool"]["hatch"]["envs"]["default"]["dependencies"])


def main() -> int:
    """Print a line for each platform and Python, and return the exit status."""
    listing = [sys.executable, ROOT / "deploy/requirements.py", *ROOT.glob("packages/streambus-*")]
    requirements = subprocess.check_output(listing, text=True)
    status = 0
    for machine, system, python in itertools.product(MACHINES, SYSTEMS, PYTHONS):
        problem = problem_of(requirements, f"{machine}-{system}", python)
        print(f"{machine}-{system}, Python {python}: {problem or 'ok'}", flush=True)
        status |= bool(problem)
    requirements += requirements_of_tests()
    for machine, python in itertools.product(MACHINES, TEST_PYTHONS):
        platform = f"{machine}-apple-darwin"
        problem = problem_of(requirements, platform, python, OLDEST_MACOS_FOR_TESTS)
        print(f"tests on {platform}, Python {python}: {problem or 'ok'}", flush=True)
        status |= bool(problem)
    return status


if __name__ == "__main__":
    sys.exit(main())
