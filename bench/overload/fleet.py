"""Builds and runs ``fleet.go``, which sends the requests of *fleet* with franz-go.

librdkafka sends only one batch in a request, and Java's producer needs more CPU than the broker.
"""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import ExitStack

    from bench.workloads.clients import Job

_LIBRARY = "github.com/twmb/franz-go/pkg/kgo@v1.22.6"


@cache
def _build() -> tempfile.TemporaryDirectory[str]:
    """Return the directory with the program, which is removed when this process exits."""
    home = tempfile.TemporaryDirectory(prefix="streambus-bench-")
    shutil.copy(Path(__file__).with_suffix(".go"), home.name)
    for arguments in ["mod", "init", "fleet"], ["get", _LIBRARY], ["build"]:
        subprocess.run(["go", *arguments], cwd=home.name, check=True)
    return home


def start_fleet(
    job: Job, lead_in_s: float, seconds: float, stack: ExitStack
) -> Callable[[], tuple[float, ...]]:
    """Start the load; the returned function waits for its records per second and per batch."""
    shape = job.shape
    command = [
        f"{_build().name}/fleet", f"-address={job.address}", f"-topic={job.topic}",
        f"-producers={shape.producers}", f"-burst={2 * shape.partitions}",
        f"-bytes={shape.mean_bytes}", f"-certificates={job.certificates}",
        f"-lead-in={lead_in_s}s", f"-window={seconds}s",
    ]  # fmt: skip
    process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    stack.callback(process.kill)

    def read() -> str:
        assert process.stdout is not None
        line: str = process.stdout.readline()
        if not line:
            raise RuntimeError("the producers of fleet.go failed")
        return line

    read()  # they are connected
    return lambda: tuple(map(float, read().split()))
