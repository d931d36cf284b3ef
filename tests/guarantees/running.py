"""Runs a reader or a sink beside a test."""

import shutil
import sqlite3
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from runpy import run_path

import tomli_w

from streambus_connect.testing import ConnectProcess
from tests.connect.endpoint import Endpoint
from tests.guarantees.readers import FATAL, HTTP, READERS
from tests.guarantees.settings import TOPIC

ROOT = Path(__file__).parents[2]


@contextmanager
def reader_thread(cluster, route, handle=lambda _: None):
    """Yield a function that returns the values delivered so far."""

    def deliver(value):
        values.append(value)
        handle(value)

    def delivered():
        assert not running.done(), running.result()
        return list(values)

    values, stopped = [], threading.Event()
    address = cluster.url(1) if route in HTTP else cluster.address
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(READERS[route], address, deliver, stopped)
        try:
            yield delivered
        finally:
            stopped.set()
            if route in HTTP:
                cluster.skip_until(running.done, step_s=1)
        running.result()


@contextmanager
def reader_process(cluster, route):
    """Yield a function that waits until the reader hangs. Leaving the block kills the reader."""

    def wait_for_fatal():
        assert FATAL + b"\n" in process.stdout

    command = [sys.executable, "-m", "tests.guarantees.readers", route, cluster.address]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE) as process:
        try:
            yield wait_for_fatal
        finally:
            process.kill()


@contextmanager
def sqlite_table(folder):
    def delivered():
        return [value for (value,) in database.execute("select value from events order by id")]

    plugins = shutil.copy(ROOT / "examples/connect/sqlite_plugins.py", folder)
    with closing(sqlite3.connect(folder / "sink.db", timeout=120)) as database:
        database.executescript(run_path(plugins)["SCHEMA"])
        yield {"type": "sqlite_plugins:RowSink", "path": "sink.db", "flush_ms": 10}, delivered


@contextmanager
def webhook(_folder):
    with Endpoint() as endpoint:
        yield {"type": "http", "url": endpoint.url}, endpoint.accepted


SINKS = {"sink": sqlite_table, "record-sink": webhook}


@contextmanager
def sink_process(cluster, route, folder):
    """Yield a function that returns the values in the sink's destination."""
    with SINKS[route](folder) as (settings, delivered):
        file = folder / "connect.toml"
        file.write_text(tomli_w.dumps({"sinks": {"out": {"topics": [TOPIC], **settings}}}))
        with ConnectProcess(file, cluster.address):
            yield delivered
