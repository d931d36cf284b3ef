"""How long partitions wait when members and coordinators come and go.

Every partition gets a record each 50 ms, and workers note when they handled it. The longest time
between two records of a partition is how long somebody waited for it.
"""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING

from bench.cluster.running import TOPIC, cluster, wait_in_sync
from bench.report import Row, at_most
from streambus_client import Admin, Consumer, Producer
from streambus_client.errors import ClientError
from streambus_protocol import COORDINATION_TOPIC, coordination_partition

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from streambus_broker.demo.cluster import ClusterProcesses
    from streambus_broker.demo.server import ServerProcess

GROUP = "bench"
EVERY_S = 0.05
WAIT_S_MAX = 120.0
WORKER = """
import sys, time
from streambus_client import Consumer

with Consumer(sys.argv[1], "bench", group="bench", start="latest") as consumer:
    for record in consumer:
        print(time.time(), record.partition, flush=True)
"""


class WorkerPool:
    """Workers that share the topic, and what they noted."""

    def __init__(self, address: str, directory: str, partitions: int) -> None:
        self.address = address
        self.partitions = partitions
        self.processes: list[subprocess.Popen[bytes]] = []
        self._directory = Path(directory)

    def start_worker(self) -> None:
        """Start another worker."""
        notes = self._directory / f"worker{len(self.processes)}"
        with notes.open("wb") as file:
            command = [sys.executable, "-c", WORKER, self.address]
            self.processes.append(subprocess.Popen(command, stdout=file))

    def stop_all(self) -> None:
        """End all of them."""
        for process in self.processes:
            process.kill()
            process.wait()

    def wait_balanced(self, members: int) -> None:
        """Wait until so many have partitions, and none is moving."""
        deadline = time.monotonic() + WAIT_S_MAX
        with Admin(self.address) as admin:
            while time.monotonic() < deadline:
                with contextlib.suppress(ClientError):
                    found = admin.describe_group(GROUP).partitions
                    owners = {each.member_id for each in found}
                    settled = not any(each.moving for each in found)
                    if len(owners) == members and "" not in owners and settled:
                        return
                time.sleep(0.1)
        raise TimeoutError(f"the group has not come to {members} members")

    def longest_wait_s(self, since: float) -> float:
        """The longest time without a record of a partition, since a time."""
        times: dict[int, list[float]] = {number: [since] for number in range(self.partitions)}
        for number in range(len(self.processes)):
            for line in (self._directory / f"worker{number}").read_text().splitlines():
                at, _, partition = line.partition(" ")
                if partition and float(at) >= since:
                    times[int(partition)].append(float(at))
        return max(
            later - earlier
            for each in times.values()
            for earlier, later in zip(sorted(each), sorted(each)[1:], strict=False)
        )


def rows(partitions: int) -> list[Row]:
    """A member joins, is killed, is paused; the coordinator is paused, and killed."""
    found = []
    with (
        tempfile.TemporaryDirectory(prefix="streambus-bench-") as directory,
        cluster(directory, partitions) as brokers,
        _load(brokers.address, partitions),
    ):
        crew = WorkerPool(brokers.address, directory, partitions)
        try:
            for _ in range(2):
                crew.start_worker()
            crew.wait_balanced(2)
            time.sleep(1)

            def measure(what: str, members: int, limit_s: float) -> None:
                crew.wait_balanced(members)
                time.sleep(1)
                wait_s = crew.longest_wait_s(began)
                found.append(
                    Row(f"{what}: longest consumption pause", wait_s, "s", target=at_most(limit_s))
                )

            began = time.time()
            crew.start_worker()
            measure("a member joins", 3, 0.2)
            began = time.time()
            crew.processes[0].kill()
            measure("a member is killed", 2, 2.0)
            began = time.time()
            crew.processes[1].send_signal(signal.SIGSTOP)
            measure("a member is paused", 1, 12.0)
            for how, hit, limit_s in (("paused", _paused, 3.0), ("killed", _killed, 1.0)):
                wait_in_sync(brokers)
                what = f"the coordinator is {how}: longest commit"
                found.append(
                    Row(what, _longest_commit_s(brokers, hit), "s", target=at_most(limit_s))
                )
        finally:
            crew.stop_all()
    return found


@contextlib.contextmanager
def _paused(server: ServerProcess) -> Iterator[None]:
    server.pause()
    try:
        yield
    finally:
        server.resume()


@contextlib.contextmanager
def _killed(server: ServerProcess) -> Iterator[None]:
    server.kill()
    yield


def _longest_commit_s(
    brokers: ClusterProcesses,
    hit: Callable[[ServerProcess], contextlib.AbstractContextManager[None]],
) -> float:
    """Take away the coordinator of a group of one, and commit on."""
    with (
        Admin(brokers.address) as admin,
        Consumer(brokers.address, TOPIC, group="alone", commit="manual") as consumer,
    ):
        while not consumer.poll():
            continue
        consumer.commit()
        topic = admin.describe_topic(COORDINATION_TOPIC)
        leader = topic.partitions[coordination_partition("alone")].leader
        longest_s, ends = 0.0, time.monotonic() + 5
        with hit(brokers.servers[leader]):
            while time.monotonic() < ends:
                consumer.poll(timeout=0.1)
                began = time.monotonic()
                consumer.commit()
                longest_s = max(longest_s, time.monotonic() - began)
    return longest_s


@contextlib.contextmanager
def _load(address: str, partitions: int) -> Iterator[None]:
    """Write a record to each partition, again and again."""
    ending = threading.Event()

    def write() -> None:
        with Producer(address) as producer:
            while not ending.wait(EVERY_S):
                for number in range(partitions):
                    producer.submit(TOPIC, b"x", partition=number)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        ending.set()
        thread.join()
