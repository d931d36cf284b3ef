"""Checks that the plain install needs no compiler: ``python -m tools.wheels``.

pip takes a library's newest release even if only an older one has a wheel. So the check first
resolves the newest releases for each platform, and then requires a wheel of exactly those.
"""

from __future__ import annotations

import itertools
import os
import subprocess
import sys

from tools import ROOT

PYTHONS = ("3.11", "3.12", "3.13", "3.14", "3.15")
MACHINES = ("x86_64", "aarch64")
SYSTEMS = ("manylinux_2_28", "unknown-linux-musl", "apple-darwin")
OLDEST_MACOS = "13.0"


def problem_of(requirements: str, platform: str, python: str) -> str:
    """Return why the requirements cannot be installed from wheels; empty if they can."""
    command = [sys.executable, "-m", "uv", "pip", "compile", "-", "--no-header", "--no-annotate"]
    command += ["--python", sys.executable, "--python-platform", platform]
    for flags in ([], ["--only-binary=:all:"]):
        done = subprocess.run(
            [*command, "--python-version", python, *flags],
            env=os.environ | {"MACOSX_DEPLOYMENT_TARGET": OLDEST_MACOS},
            input=requirements, capture_output=True, text=True, check=False,
        )  # fmt: skip
        if done.returncode:
            return f"FAILED\n{done.stderr}"
        requirements = done.stdout
    return ""


def main() -> int:
    """Print a line for each platform and Python, and return the exit status."""
    listing = [sys.executable, ROOT / "deploy/requirements.py", *ROOT.glob("packages/streambus-*")]
    requirements = subprocess.check_output(listing, text=True)
    status = 0
    for machine, system, python in itertools.product(MACHINES, SYSTEMS, PYTHONS):
        problem = problem_of(requirements, f"{machine}-{system}", python)
        print(f"{machine}-{system}, Python {python}: {problem or 'ok'}", flush=True)
        status |= bool(problem)
    return status


if __name__ == "__main__":
    sys.exit(main())
