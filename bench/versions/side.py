"""One version's side: reads the name of a measurement from stdin, prints its figure.

It uses only what every version offers, and runs in an environment that has that version.
"""

from __future__ import annotations

import contextlib
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from functools import cache
from http.client import HTTPConnection
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

if "--one-core" in sys.argv:  # there, neighbours weigh less; clients look for cores as they load
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})

from bench.programs.contenders import StreamBus
from bench.programs.waiting import end_to_end_latencies_us
from streambus_client import Admin, Consumer, Producer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_SETTLE_S, _IDLE_S = 5.0, 8.0
_CALLS = 1_500
_RECORDS = 200_000
_JOBS = 20_000
_HANDLER = """import os
journal = os.open("journal", os.O_WRONLY | os.O_APPEND)
def handle(record):
    os.write(journal, b".")
"""
_UNTIL_THE_END = contextlib.ExitStack()
_VALUE = b"v" * 100


@contextlib.contextmanager
def _brokers(count: int = 1, *flags: str) -> Iterator[list[tuple[subprocess.Popen[str], str]]]:
    """Run one broker, or several as a cluster; gives processes and addresses."""
    running: list[tuple[subprocess.Popen[str], str]] = []
    with tempfile.TemporaryDirectory(prefix="streambus-bench-") as directory:
        listen = [f"127.0.0.1:{_free_port()}" for _ in range(count)]
        voters = ",".join(f"{number}@{each}" for number, each in enumerate(listen, 1))
        try:
            for number, each in enumerate(listen, 1):
                command = [sys.executable, "-m", "streambus_broker", "--listen", each, *flags]
                command += ["--data-dir", os.path.join(directory, str(number))]
                if count > 1:
                    command += ["--node-id", str(number), "--voters", voters]
                broker = subprocess.Popen(
                    command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
                )
                running.append((broker, each))
            for broker, _ in running:
                assert broker.stdout is not None
                if not broker.stdout.readline().startswith("listening on"):
                    raise RuntimeError("a broker did not start")
            yield running
        finally:
            for broker, _ in running:
                broker.terminate()
            for broker, _ in running:
                broker.wait(60)
                assert broker.stdout is not None
                broker.stdout.close()


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port: int = taken.getsockname()[1]
        return port


def start_s() -> float:
    """From exec to the first acknowledged record."""
    began_s = time.perf_counter()
    with _brokers(1, "--http", "127.0.0.1:0") as [(_, address)]:
        with Admin(address) as admin:
            admin.create_topic("t", partitions=1)
        with Producer(address, acks=1) as producer:
            producer.send("t", _VALUE)
            return time.perf_counter() - began_s


def ready_s() -> float:
    """From exec to the first successful readiness probe."""
    began_s, address = time.perf_counter(), f"127.0.0.1:{_free_port()}"
    with _brokers(1, "--http", address), contextlib.closing(HTTPConnection(address)) as probe:
        while True:
            probe.request("GET", "/health/ready")
            response = probe.getresponse()
            response.read()
            if response.status == 200:
                return time.perf_counter() - began_s
            time.sleep(0.005)


def _round_trips_us(call: Callable[[], object]) -> float:
    times = []
    for _ in range(_CALLS):
        began = time.perf_counter_ns()
        call()
        times.append(time.perf_counter_ns() - began)
    return statistics.median(times) / 1000


def send_us() -> float:
    """The median of a ``send``."""
    with _brokers(1, "--http", "off") as [(_, address)]:
        with Admin(address) as admin:
            admin.create_topic("t", partitions=1)
        with Producer(address, acks=1) as producer:
            _round_trips_us(lambda: producer.send("t", _VALUE))
            return _round_trips_us(lambda: producer.send("t", _VALUE))


def fetch_us() -> float:
    """The median of a fetch of one record that is ready."""
    with _brokers(1, "--http", "off") as [(_, address)]:
        with Admin(address) as admin:
            admin.create_topic("t", partitions=1)
        with Producer(address, acks=1) as producer:
            for _ in range(2 * _CALLS + 1):
                producer.send("t", _VALUE)
        with Consumer(
            address, "t", start=0, prefetch_bytes_max=0, fetch_bytes_max=1, partition_bytes_max=1
        ) as reader:
            _round_trips_us(lambda: reader.poll(1))
            return _round_trips_us(lambda: reader.poll(1))


def worker_jobs_per_s(queue_count: int) -> float:
    """Two children drain a backlog of empty jobs; the first tenth is not timed."""
    if find_spec("streambus_client._worker.sources") is None:  # this version serves only one queue
        queue_count = 1
    with _brokers(1, "--http", "off") as [(_, address)], tempfile.TemporaryDirectory() as folder:
        Path(folder, "jobs.py").write_text(_HANDLER, "ascii")
        (journal := Path(folder, "journal")).touch()
        command = [sys.executable, "-m", "streambus_client", "worker", "jobs:handle"]
        command += ["-b", address, "--processes", "2"]
        with Admin(address) as admin, Producer(address) as producer:
            for name in (f"jobs-{number}" for number in range(queue_count)):
                command += ["--queue", name, "--topic", name]
                admin.create_topic(name, partitions=1)
                admin.create_queue(name, name)
                for _ in range(_JOBS // 100 // queue_count):
                    producer.submit_many(name, [b"[0]"] * 100)
                    producer.flush()

        def wait_for(count: int) -> tuple[int, float]:
            while (done := journal.stat().st_size) < count:
                if worker.poll() is not None:
                    raise RuntimeError("the worker has ended")
                time.sleep(0.01)
            return done, time.perf_counter()

        with subprocess.Popen(command, cwd=folder, stderr=subprocess.DEVNULL) as worker:
            try:
                (first, began_s), (last, ended_s) = wait_for(_JOBS // 10), wait_for(_JOBS)
            finally:
                worker.terminate()
        return (last - first) / (ended_s - began_s)


def _idle_ms(count: int) -> float:
    """Processor time of an idle broker, in ms a second: the mean of all."""
    with _brokers(count, "--http", "127.0.0.1:0") as running:
        time.sleep(_SETTLE_S)
        before_s = sum(_used_s(broker.pid) for broker, _ in running)
        began_s = time.monotonic()
        time.sleep(_IDLE_S)
        used_s = sum(_used_s(broker.pid) for broker, _ in running) - before_s
        if any(broker.poll() is not None for broker, _ in running):
            raise RuntimeError("a broker has ended")
        return used_s / count / (time.monotonic() - began_s) * 1000


def _used_s(pid: int) -> float:
    used_ns = 0
    for thread in os.listdir(f"/proc/{pid}/task"):
        with open(f"/proc/{pid}/task/{thread}/schedstat", encoding="ascii") as file:
            used_ns += int(file.read().split()[0])
    return used_ns / 1e9


@cache
def _address() -> str:
    """Start the broker that all programs share."""
    [(_, address)] = _UNTIL_THE_END.enter_context(_brokers(1, "--http", "off"))
    return address


@cache
def _programs() -> StreamBus:
    """Make the programs' topic, with records to read."""
    programs = StreamBus(_address())
    programs.produce(_RECORDS)
    return programs


MEASUREMENTS: dict[str, Callable[[], float]] = {
    "submit": lambda: _programs().produce(_RECORDS),
    "submit_full": lambda: _programs().produce(_RECORDS // 2, full=True),
    "submit_async": lambda: _programs().produce_async(_RECORDS),
    "iterate": lambda: _programs().iterate(_RECORDS),
    "poll": lambda: _programs().poll(_RECORDS),
    "way": lambda: statistics.median(end_to_end_latencies_us(_address(), 300)),
    "start": start_s,
    "ready": ready_s,
    "send": send_us,
    "fetch": fetch_us,
    "worker": lambda: worker_jobs_per_s(1),
    "worker_queues": lambda: worker_jobs_per_s(2),
    "idle": lambda: _idle_ms(1),
    "idle_of_three": lambda: _idle_ms(3),
}

if __name__ == "__main__":
    with _UNTIL_THE_END:
        for line in sys.stdin:
            print(MEASUREMENTS[line.strip()](), flush=True)
