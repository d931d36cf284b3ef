"""Opens a crash test's task. As a program, it runs the task, and dies during its recovery."""

from __future__ import annotations

import signal
import sys
from contextlib import contextmanager
from typing import TYPE_CHECKING

from streambus_client import Security
from streambus_connect._config.connector import load_connector
from streambus_connect._config.file import read_sections
from streambus_connect._failure_points import intercepted
from streambus_connect._runtime.cluster import Cluster
from streambus_connect._runtime.task import Task
from streambus_connect._runtime.worker import run_task

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


@contextmanager
def open_task(file: str | Path, brokers: str) -> Iterator[Task]:
    """Load the only connector of a file."""
    sections = read_sections(file)
    assert len(sections) == 1, "the file must have exactly one connector"
    cluster = Cluster(brokers, Security.chosen())
    with cluster.admin() as admin:
        yield Task(load_connector(sections[0]), cluster, admin)


def _kill_after_first_step(point: str) -> None:
    if point.startswith("after "):
        signal.raise_signal(signal.SIGKILL)


if __name__ == "__main__":
    with open_task(*sys.argv[1:]) as task, intercepted(_kill_after_first_step):
        run_task(task)
