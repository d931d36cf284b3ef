"""``hatch run bench disk``: write amplification, files, start, memory and deletion on a broker.

One topic is filled as fast as a broker with default settings accepts it, beside a slow topic. Each
batch has one record, which keeps the CPU cost low. The broker is then restarted, and the large
topic is deleted. Needs Linux, and 1 GiB more free space than it writes.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING

from bench.report import Report, Row, at_most
from streambus_client import Admin, Producer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

MARK = b"record of the large topic"
WAIT_S_MAX = 900.0
ROUND_BYTES = 8 << 20
"""Every partition gets a batch per round, so by default every flush holds all partitions."""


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


def _fill(address: str, partitions: int, total_bytes: float, batch_bytes: int) -> int:
    """Write rounds of one batch to each partition; return the bytes of the values."""
    with Admin(address) as admin:
        admin.create_topic("slow")
        admin.create_topic("large", partitions=partitions)
    value = MARK + random.Random(1).randbytes(max(0, batch_bytes - len(MARK)))
    written = 0
    with Producer(address, acks="all") as producer:
        while written < total_bytes:
            for partition in range(partitions):
                producer.submit("large", value, partition=partition)
            producer.submit("slow", b"slow")
            producer.flush()
            written += partitions * len(value)
    return written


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


def measure(folder: Path, partitions: int, gigabytes: float, batch_bytes: int | None) -> list[Row]:
    """Fill a broker, restart it and delete its topic."""
    batch_bytes = batch_bytes or min(512 << 10, ROUND_BYTES // partitions)
    tree = folder / "data"
    with _running_broker(folder) as (address, pid):
        began = time.monotonic()
        written = _fill(address, partitions, gigabytes * 1e9, batch_bytes)
        rate = written / (time.monotonic() - began) / 1e6
        _wait(lambda: _is_idle(pid), 0)
        amplification = _counter(pid, "io", "wchar") / written
        peak_kib = _counter(pid, "status", "VmHWM")
        files = len(list(tree.iterdir()))
    began = time.monotonic()
    with _running_broker(folder) as (address, pid), Admin(address) as admin:
        ends = {each.latest for each in admin.describe_topic("large").partitions}
        start_s = time.monotonic() - began
        assert ends == {written // max(batch_bytes, len(MARK)) // partitions}, ends
        began = time.monotonic()
        admin.delete_topic("large")
        _wait(lambda: _is_purged(tree), 0.5)
        deletion_s = time.monotonic() - began
        peak_kib = max(peak_kib, _counter(pid, "status", "VmHWM"))
    figures = [
        ("write rate", rate, "MB/s", None),
        ("write amplification", amplification, "×", at_most(3)),
        ("files", files, "files", at_most(2 * partitions + 100 * written / 2**30)),
        ("start", start_s, "s", at_most(1)),
        ("peak memory", peak_kib * 1024 / 1e6, "MB", at_most(125)),
        ("time to deletion", deletion_s, "s", at_most(60)),
    ]
    part, note = (
        f"{partitions:,} partitions",
        f"{gigabytes:g} GB in batches of {batch_bytes:,} bytes",
    )
    return [
        Row(f"{what}, {part}", figure, unit, target=target, note=note, part=part)
        for what, figure, unit, target in figures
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
        with tempfile.TemporaryDirectory(prefix="streambus-bench-") as folder:
            report.add(*measure(Path(folder), partitions, options.gigabytes, options.batch_bytes))
    return report.finish(save=options.record, strict=options.strict)
