"""``hatch run bench disk``: write amplification, files, start, memory and deletion on a broker.

One topic is filled as fast as a broker with default settings accepts it, beside a slow topic. Each
batch has one record, which keeps the CPU cost low. The broker is then restarted, and the large
topic is deleted. Needs Linux, and 1 GiB more free space than it writes.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import random
import socket
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from bench.report import Report, Row, Target, at_most, compare, interleave
from streambus_client import Admin, Producer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

MARK = b"record of the large topic"
STARTS = 5
WAIT_S_MAX = 900.0
ROUND_BYTES = 8 << 20
"""Every partition gets a batch per round, so by default every flush holds all partitions."""


@dataclass(frozen=True)
class Load:
    """The data that one run writes to the large topic."""

    partitions: int
    gigabytes: float
    batch_bytes: int

    @property
    def rounds(self) -> int:
        """The number of batches in each partition."""
        return math.ceil(self.gigabytes * 1e9 / (self.partitions * self.batch_bytes))

    @property
    def total_bytes(self) -> int:
        """The size of all values."""
        return self.rounds * self.partitions * self.batch_bytes

    def row(self, what: str, figure: float, unit: str, target: Target | None) -> Row:
        """Make a labelled row."""
        return self.label(Row(what, figure, unit, target=target))

    def label(self, row: Row) -> Row:
        """Add a description of this load to a row."""
        part = f"{self.partitions:,} partition{'s' * (self.partitions != 1)}"
        note = f"{self.gigabytes:g} GB in batches of {self.batch_bytes:,} bytes"
        return replace(row, what=f"{row.what}, {part}", note=note, part=part)


def _wait(condition: Callable[[], bool], interval_s: float) -> None:
    deadline = time.monotonic() + WAIT_S_MAX
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"still waiting after {WAIT_S_MAX:.0f} s")
        time.sleep(interval_s)


@contextlib.contextmanager
def _running_broker(folder: Path) -> Iterator[tuple[str, int]]:
    """Run a broker; give its address and process id once it accepts connections."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    command = [sys.executable, "-m", "streambus_client", "serve", "--data-dir", str(folder)]
    command += ["--listen", f"127.0.0.1:{port}", "--http", "off", "--log-level", "error"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:

        def listens() -> bool:
            if process.poll() is not None:
                raise RuntimeError("the broker did not start")
            with socket.socket() as client:
                return client.connect_ex(("127.0.0.1", port)) == 0

        try:
            _wait(listens, 0.02)
            yield f"127.0.0.1:{port}", process.pid
        finally:
            process.terminate()


def _counter(pid: int, file: str, name: str) -> int:
    """Sum a field of a file in /proc over a process and its children."""
    words = Path(f"/proc/{pid}/{file}").read_text().split()
    lists = Path(f"/proc/{pid}/task").glob("*/children")
    children = [int(child) for each in lists for child in each.read_text().split()]
    return int(words[words.index(f"{name}:") + 1]) + sum(_counter(c, file, name) for c in children)


def _peak_mb(pid: int) -> float:
    return _counter(pid, "status", "VmHWM") * 1024 / 1e6


def _fill(address: str, load: Load) -> None:
    """Write rounds of one batch to each partition."""
    with Admin(address) as admin:
        admin.create_topic("slow")
        admin.create_topic("large", partitions=load.partitions)
    value = MARK + random.Random(1).randbytes(load.batch_bytes - len(MARK))
    with Producer(address, acks="all") as producer:
        for _ in range(load.rounds):
            for partition in range(load.partitions):
                producer.submit("large", value, partition=partition)
            producer.submit("slow", b"slow")
            producer.flush()


def _is_idle(pid: int) -> bool:
    before = _counter(pid, "io", "wchar")
    time.sleep(2)
    return _counter(pid, "io", "wchar") - before < 1 << 16


def _is_purged(tree: Path) -> bool:
    try:
        files = sorted(tree.iterdir(), key=lambda path: -path.stat().st_size)
        return not any(MARK in path.read_bytes() for path in files)
    except FileNotFoundError:  # its records may have moved to a new file
        return False


def measure_writes(folder: Path, load: Load) -> list[Row]:
    """Fill a new broker, and stop it once its merges have ended."""
    with _running_broker(folder) as (address, pid):
        began = time.monotonic()
        _fill(address, load)
        rate = load.total_bytes / (time.monotonic() - began) / 1e6
        _wait(lambda: _is_idle(pid), 0)
        amplification = _counter(pid, "io", "wchar") / load.total_bytes
        files = len(list((folder / "data").iterdir()))
        files_max = 2 * load.partitions + 100 * load.total_bytes / 2**30
        return [
            load.row("write rate", rate, "MB/s", None),
            load.row("write amplification", amplification, "×", at_most(3)),
            load.row("files", files, "files", at_most(files_max)),
            load.row("peak memory while writing", _peak_mb(pid), "MB", at_most(125)),
        ]


def _time_start(folder: Path, end_offset: int) -> float:
    began = time.monotonic()
    with _running_broker(folder) as (address, _), Admin(address) as admin:
        ends = {each.latest for each in admin.describe_topic("large").partitions}
        assert ends == {end_offset}, ends
        return time.monotonic() - began


def measure_start(folder: Path, load: Load) -> list[Row]:
    """Time restarts, from the new process until a client has every partition's end offset."""
    with tempfile.TemporaryDirectory(prefix="streambus-bench-") as empty:
        with _running_broker(Path(empty)) as (address, _), Admin(address) as admin:
            admin.create_topic("large")
        starts = {
            "full": lambda: _time_start(folder, load.rounds),
            "empty broker": lambda: _time_start(Path(empty), 0),
        }
        times = interleave(starts, repeats=STARTS)
    row = compare("start", times, "s", ours="full", baseline="empty broker", target=at_most(1))
    return [load.label(row)]


def measure_deletion(folder: Path, load: Load) -> list[Row]:
    """Delete the large topic, and wait until no file holds one of its records."""
    with _running_broker(folder) as (address, pid), Admin(address) as admin:
        admin.describe_topic("large")  # waits for the start to finish
        began = time.monotonic()
        admin.delete_topic("large")
        _wait(lambda: _is_purged(folder / "data"), 0.5)
        return [
            load.row("time to deletion", time.monotonic() - began, "s", at_most(60)),
            load.row("peak memory while deleting", _peak_mb(pid), "MB", at_most(125)),
        ]


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench disk", description=__doc__)
    parser.add_argument("--partitions", type=int, nargs="+", default=[1, 48, 200, 1000])
    parser.add_argument("--gigabytes", type=float, default=2.0)
    parser.add_argument("--batch-bytes", type=int, help="default: 8 MiB / partitions, <= 512 KiB")
    parser.add_argument("--record", action="store_true", help="save the results")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    options = parser.parse_args(arguments)
    report = Report("disk", title="Disk", options={"gigabytes": options.gigabytes})
    for partitions in options.partitions:
        batch_bytes = options.batch_bytes or min(512 << 10, ROUND_BYTES // partitions)
        load = Load(partitions, options.gigabytes, max(batch_bytes, len(MARK)))
        with tempfile.TemporaryDirectory(prefix="streambus-bench-") as folder:
            for measure in (measure_writes, measure_start, measure_deletion):
                report.add(*measure(Path(folder), load))
    return report.finish(save=options.record, strict=options.strict)
