"""Opens the file, the cluster and the plugins for ``check``, ``status`` and ``reset``."""

from __future__ import annotations

import sys
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from typing import TYPE_CHECKING

from streambus_client import Security
from streambus_connect._commands.output import command_arguments, exit_on_error
from streambus_connect._config.connector import load_connector
from streambus_connect._config.file import Section, read_sections
from streambus_connect._runtime.cluster import Cluster
from streambus_connect._runtime.task import Task, TaskLog

if TYPE_CHECKING:
    from collections.abc import Iterator


class Session(ExitStack):
    """The selected connectors of a file, and their cluster."""

    def __init__(self, file: str, names: list[str], brokers: str, timeout_s: float) -> None:
        super().__init__()
        self.sections = read_sections(file, names)
        self.arguments = command_arguments(file, brokers)
        self.cluster = Cluster(brokers, Security.chosen(), timeout_s)
        self.admin = self.enter_context(self.cluster.admin())

    @contextmanager
    def task(self, section: Section) -> Iterator[Task]:
        """Load a connector. Within the block, all output goes to stderr without its secrets."""
        with redirect_stdout(sys.stderr):
            task = Task(load_connector(section), self.cluster, self.admin)
        task.context.arguments = self.arguments
        log = TaskLog(task, sys.stderr)
        with redirect_stdout(log), redirect_stderr(log), exit_on_error():
            yield task
