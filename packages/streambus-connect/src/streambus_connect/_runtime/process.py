"""The process of one task.

It reads its assignment from stdin as a line of JSON, validates it, and writes its status to stdout
as lines of JSON. It starts work after a second input line, which the supervisor sends once all
connectors are valid. It stops when stdin closes, so it never outlives the supervisor for long.
"""

from __future__ import annotations

import gc
import logging
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from typing import BinaryIO, NoReturn

import msgspec
from msgspec.structs import replace

from streambus_client import ClientError, Security
from streambus_client.runtime.children import ProcessGroup, prepare_child
from streambus_connect._config.connector import load_connector
from streambus_connect._runtime.cluster import Cluster
from streambus_connect._runtime.publisher import keep_measuring, log_snapshots, publish
from streambus_connect._runtime.supervisor import STOP_TIMEOUT_S, Assignment
from streambus_connect._runtime.task import Task, TaskLog
from streambus_connect._runtime.worker import run_task
from streambus_connect.errors import ConfigError

_REPORT_S = 0.25
_PUBLISH_TIMEOUT_S = 5
_SUPERVISOR_PID = os.getppid()


def _exit(code: int) -> NoReturn:
    """Exit without waiting for a plugin's threads. An orphan also ends its subprocesses."""
    if os.getppid() != _SUPERVISOR_PID:
        ProcessGroup(os.getpid()).kill()
    os._exit(code)


def _report(task: Task, output: BinaryIO) -> None:
    with suppress(BrokenPipeError):
        while True:
            output.write(msgspec.json.encode(task.report()) + b"\n")
            time.sleep(_REPORT_S)


def _stop_at_end_of_input(task: Task, commands: BinaryIO) -> None:
    commands.read()
    task.stopping.set()
    time.sleep(STOP_TIMEOUT_S + 1)  # a living supervisor acts first, and logs the stacks
    _exit(1)


def _invalid_setting(task: Task) -> str | None:
    """Find what only the plugin can refuse. Other errors recur when it runs, and are retried."""
    with suppress(Exception):
        try:
            with task.plugin() as plugin:
                plugin.check_settings()
        except ConfigError as error:
            return f"{task.connector.section}.{task.describe(error)}"
    return None


def main(commands: BinaryIO, output: BinaryIO) -> None:
    """Run one task."""
    assignment = msgspec.json.decode(commands.readline(), type=Assignment)
    section, setup, status = assignment.section, assignment.setup, assignment.status
    try:
        connector = load_connector(section)
        cluster = Cluster(setup.brokers, Security.chosen(), client_id=status.client_id)
        task = Task(connector, cluster, cluster.admin())
    except (ConfigError, ClientError) as error:
        status.state, status.error = "retrying", str(error)
        output.write(msgspec.json.encode(status) + b"\n")
        return
    task.status = replace(status, type=task.status.type, tasks=task.status.tasks)
    task.context.arguments, task.failures = setup.arguments, min(status.restarts, 1)
    sys.stdout = sys.stderr = TaskLog(task, sys.stderr)
    logging.basicConfig(format=f"%(asctime)s %(levelname)s {section.name}: %(message)s", force=True)
    logging.captureWarnings(True)
    logging.getLogger("streambus_connect").setLevel(logging.INFO)
    if assignment.is_reload:
        task.status.error = _invalid_setting(task)
    threading.Thread(target=_report, args=(task, output), daemon=True).start()
    if not commands.readline():
        return

    ended, has_published = threading.Event(), threading.Event()
    publisher = threading.Thread(target=publish, args=(task, ended, has_published), daemon=True)
    publisher.start()
    if status.restarts:  # the plugin may crash again at once
        has_published.wait(_PUBLISH_TIMEOUT_S)
    task.active_at, task.stalled_after_s = time.monotonic(), setup.stalled_after_s
    for target in (keep_measuring, log_snapshots):
        threading.Thread(target=target, args=(task, ended), daemon=True).start()
    threading.Thread(target=_stop_at_end_of_input, args=(task, commands), daemon=True).start()
    gc.set_threshold(50_000)  # with Python's default, each batch causes dozens of collections
    try:
        run_task(task)
        task.stopping.wait()  # a failed task goes on reporting
    except BaseException as error:  # noqa: BLE001 - SystemExit, or a panic in a native library
        task.on_error(error)
    ended.set()
    with suppress(BrokenPipeError):
        output.write(msgspec.json.encode(task.report()) + b"\n")
    publisher.join(_PUBLISH_TIMEOUT_S)


if __name__ == "__main__":
    prepare_child()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):  # systemd signals them all
        signal.signal(number, lambda *_: None)
    pipes = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb", buffering=0)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)  # a plugin's `print` goes to the log
    main(*pipes)
    _exit(0)
