"""Runs the `flows` against ``serve --processes 2`` for a long time, and takes readings.

After each reading, the reader of one transient flow is killed with SIGKILL and started again.
Needs Linux.
"""

from __future__ import annotations

import multiprocessing
import os
import re
import tempfile
import time
import urllib.request
from contextlib import ExitStack, contextmanager, suppress
from ctypes import c_float
from itertools import cycle
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import psutil

from bench.growth.flows import FLOWS, Run
from bench.report import percentile
from streambus_broker.demo.cluster import local_addresses
from streambus_broker.demo.server import ServerProcess
from streambus_client import Admin

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from multiprocessing.process import BaseProcess

_PARTITIONS = 4
_CLIENT_START_S = 10
_DELIVERY_S = 1
"""A reading leaves the records of its last second, which may be in flight, to the next one."""
_DRAIN_S = 60
_COUNTERS = {
    "flushes": "storage_flushes",
    "merges": "storage_merges",
    "bytes deleted by retention": "retention_deleted_bytes",
    "bytes removed by compaction": "compaction_removed_bytes",
}
_SPAWN = multiprocessing.get_context("spawn")


class Reading(NamedTuple):
    """The state of the service at one moment.

    Attributes:
        elapsed_s: Time since the load began.
        load: The machine's load average over a minute.
        panels: The figures by quantity and unit, then by process or flow. Latencies and CPU use
            cover the time since the previous reading.
        peak_mb: The highest resident memory that any process has had.
        totals: The storage work so far.
    """

    elapsed_s: float
    load: float
    panels: dict[tuple[str, str], dict[str, float]]
    peak_mb: float
    totals: dict[str, int]


class Soak:
    """A service under load; see `running_soak`."""

    def __init__(self, server: ServerProcess, http: str, folder: Path, seconds: float) -> None:
        self._http, self._folder = http, folder
        supervisor = psutil.Process(server.pid)
        brokers = sorted(supervisor.children(), key=lambda each: each.create_time())
        self._processes = {f"process {n}": each for n, each in enumerate(brokers)}
        self._processes["supervisor"] = supervisor
        self._start_s = time.monotonic() + _CLIENT_START_S
        arrays = {flow: _SPAWN.RawArray(c_float, flow.count_due(seconds)) for flow in FLOWS}
        self._runs = [Run(flow, server.address, self._start_s, arrays[flow]) for flow in FLOWS]
        self._victims = cycle(run for run in self._runs if run.flow.is_transient)
        self._clients: dict[str, BaseProcess] = {}
        self._previous_s = 0.0
        self._previous_cpu_s: dict[str, float] = {}

    def start(self) -> None:
        """Start the clients, and wait until the load begins."""
        for run in self._runs:
            self._start_client(f"{run.flow.name} reader", run.read)
            self._start_client(f"{run.flow.name} writer", run.write)
        self.wait_until(0)
        self._previous_cpu_s = self._cpu_s()

    def stop(self) -> None:
        """Kill the clients."""
        for client in self._clients.values():
            _kill(client)

    def wait_until(self, elapsed_s: float) -> None:
        """Sleep until the load has lasted ``elapsed_s``."""
        time.sleep(max(0, self._start_s + elapsed_s - time.monotonic()))

    def replace_reader(self) -> None:
        """Kill the next transient reader, and start another."""
        run = next(self._victims)
        _kill(self._clients[name := f"{run.flow.name} reader"])
        self._start_client(name, run.read)

    def _start_client(self, name: str, program: Callable[[], None]) -> None:
        client = _SPAWN.Process(target=program, name=name, daemon=True)
        client.start()
        self._clients[name] = client

    def _check_clients(self) -> None:
        if failed := [name for name, client in self._clients.items() if client.exitcode]:
            raise RuntimeError(f"clients have failed: {', '.join(failed)}")

    def read(self) -> Reading:
        """Take a reading.

        Raises:
            RuntimeError: A client has failed; it has printed why.
            psutil.NoSuchProcess: A process of the service has ended.
        """
        self._check_clients()
        since_s, now_s = self._previous_s, time.monotonic() - self._start_s
        before, used = self._previous_cpu_s, self._cpu_s()
        self._previous_s, self._previous_cpu_s = now_s, used
        times = {
            run.flow.name: _latencies_ms(run, since_s - _DELIVERY_S, now_s - _DELIVERY_S)
            for run in self._runs
            if not run.flow.is_transient
        }
        processes = self._processes.items()
        panels = {
            ("memory", "MB"): {name: each.memory_info().rss / 1e6 for name, each in processes},
            ("descriptors", "open"): {name: each.num_fds() for name, each in processes},
            ("disk use", "MB"): {"data directory": _disk_bytes(self._folder / "data") / 1e6},
            ("CPU", "cores"): {n: (used[n] - before[n]) / (now_s - since_s) for n in used},
            ("end-to-end p50", "ms"): {n: percentile(ms, 0.5) for n, ms in times.items() if ms},
            ("end-to-end p99", "ms"): {n: percentile(ms, 0.99) for n, ms in times.items() if ms},
        }
        peak_mb = max(_peak_bytes(each.pid) for _, each in processes) / 1e6
        return Reading(now_s, os.getloadavg()[0], panels, peak_mb, self._totals())

    def _cpu_s(self) -> dict[str, float]:
        """CPU time so far; that of the clients includes this process and its ended children."""
        clients = [psutil.Process(each.pid) for each in self._clients.values() if each.is_alive()]
        sides = {"service": [*self._processes.values()], "clients": [psutil.Process(), *clients]}
        return {name: sum(sum(p.cpu_times()[:4]) for p in side) for name, side in sides.items()}

    def _totals(self) -> dict[str, int]:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://{self._http}/metrics", timeout=60) as response:
            text = response.read().decode()
        return {
            what: int(sum(map(float, re.findall(rf"(?m)^streambus_{name}_total\S* (\S+)", text))))
            for what, name in _COUNTERS.items()
        }

    def drain(self) -> dict[str, int]:
        """Wait for the last deliveries; return the number of records never read, by flow."""
        deadline_s = time.monotonic() + _DRAIN_S
        unread = {}
        for run in self._runs:
            while not all(run.latencies_s) and time.monotonic() < deadline_s:
                time.sleep(1)
            unread[run.flow.name] = sum(not each for each in run.latencies_s)
        self._check_clients()
        return unread


def _kill(process: BaseProcess) -> None:
    process.kill()
    process.join()


def _latencies_ms(run: Run, begin_s: float, end_s: float) -> list[float]:
    """The latencies of the records due in an interval; an unread record counts with its age."""
    first, now_s = run.flow.count_due(begin_s), time.monotonic()
    window = run.latencies_s[first : run.flow.count_due(end_s)]
    return [1000 * (each or now_s - run.due_s(n)) for n, each in enumerate(window, first)]


def _peak_bytes(pid: int) -> int:
    status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024


def _disk_bytes(folder: Path) -> int:
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):  # the broker has just deleted it
                total += Path(parent, name).stat().st_blocks * 512
    return total


def _create_topics(address: str, retention_s: float) -> None:
    expiring = {"retention_ms": str(int(1000 * retention_s))}
    compacted = {"cleanup_policy": "compact"}
    with Admin(address) as admin:
        for flow in FLOWS:
            config = compacted if flow.name == "compacted" else expiring
            admin.create_topic(flow.name, partitions=_PARTITIONS, config=config)
        admin.create_queue("queue", "queue", start="earliest")


def _print_warnings(log: Path) -> None:
    lines = re.findall(r"(?im)^.*\b(?:warning|error)\b.*$", log.read_text(encoding="utf-8"))
    print(f"the service logged {len(lines)} warnings and errors", *lines[-20:], sep="\n")


@contextmanager
def running_soak(seconds: float, retention_s: float) -> Iterator[Soak]:
    """Start a service in a temporary directory, and a load that lasts ``seconds``."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="streambus-bench-")))
        (http,) = local_addresses(1)
        flags = ["--processes=2", f"--http={http}", "--retention-check-ms=10000"]
        server = ServerProcess(str(folder), flags=flags)
        stack.callback(server.stop)
        server.start()
        stack.callback(_print_warnings, folder / "broker.log")
        _create_topics(server.address, retention_s)
        soak = Soak(server, http, folder, seconds)
        stack.callback(soak.stop)
        soak.start()
        yield soak
