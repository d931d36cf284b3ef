"""StreamBus in an environment of its own, and the process that measures it there."""

from __future__ import annotations

import os
import subprocess

from bench.report import BENCH

PROGRAMS = (
    ("submit", "submit", "records/s"),
    ("submit_full", "submit with key and headers", "records/s"),
    ("submit_async", "await submit", "records/s"),
    ("iterate", "for record in consumer", "records/s"),
    ("poll", "poll", "records/s"),
    ("way", "end-to-end latency, p50", "µs"),
)
"""The programs that `bench.versions.side` runs: name, title and unit."""


class VersionProcess:
    """One version or interpreter, measured in a process of its own.

    Args:
        python: An interpreter that has StreamBus installed.
        compiled: A folder for its compiled modules.
        flags: Of `bench.versions.side`.
    """

    def __init__(self, python: str, compiled: str, *flags: str) -> None:
        kept = {key: each for key, each in os.environ.items() if key != "PYTHONDONTWRITEBYTECODE"}
        self._process = subprocess.Popen(
            [python, "-m", "bench.versions.side", *flags],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=kept | {"PYTHONPYCACHEPREFIX": compiled, "PYTHONPATH": str(BENCH.parent)},
        )

    def measure(self, name: str) -> float:
        """Measure once."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{name}\n")
        self._process.stdin.flush()
        return float(self._process.stdout.readline())

    def close(self) -> None:
        """End the process."""
        self._process.communicate(timeout=60)
