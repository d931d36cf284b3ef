"""A consumer group of worker processes that share the topic and are also subject to faults.

Each worker records what it has handled before it polls again. At the end, every acknowledged record
must have been handled, and the group's offsets must reach the end of the log. Duplicates are
allowed after a fault, and are counted.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from streambus_client import Admin, Security
from streambus_client.errors import ClientError
from tests.chaos.load import TOPIC, UNKNOWN
from tests.chaos.security import PROFILE

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from random import Random

    from tests.chaos.load import Sender

WORKERS = 3
CHECK_INTERVAL_S = 0.1
_PROGRAM = """
import sys
from streambus_client import Consumer, Security
from streambus_client.errors import ClientError

address, topic, group, notes = sys.argv[1:]
user = Security.chosen()
with open(notes, "a") as file:
    while True:
        try:
            with Consumer(address, topic, group=group, start="earliest", security=user) as consumer:
                for each in consumer.batches():
                    print(each.partition, each.offsets[0], each.offsets[-1] + 1, file=file)
                    file.flush()
        except ClientError as error:
            print(error, file=sys.stderr, flush=True)
"""


class WorkerGroup:
    """The workers.

    Args:
        address: The cluster's address.
        directory: Holds the workers' logs of handled records.
        rng: Chooses the target of each fault.
        profile: The client profile that the workers log in with.

    Attributes:
        twice: Records that were handled more than once; known after `problems`.
    """

    name = "worker"
    group = "crew"
    program = _PROGRAM

    def __init__(self, address: str, directory: Path, rng: Random, profile: str) -> None:
        self.twice = 0
        self._address = address
        self._directory = directory
        self._rng = rng
        self._environment = {**os.environ, PROFILE: profile}
        self._workers = [self._start(number) for number in range(WORKERS)]

    def _start(self, number: int) -> subprocess.Popen[bytes]:
        told = self._address, TOPIC, self.group, self._destination(number)
        with (self._directory / f"{self.name}-{number}.log").open("ab") as log:
            return subprocess.Popen(
                [sys.executable, "-c", self.program, *told], stderr=log, env=self._environment
            )

    def _destination(self, number: int) -> str:
        """The destination to which a worker logs its handled records."""
        return str(self._directory / f"{self.name}-{number}")

    # --- faults --------------------------------------------------------------------------------

    def kill(self, last: Callable[[float], None]) -> str:
        """Kill a worker, and start it again some time after."""
        number = self._rng.randrange(WORKERS)
        self._workers[number].kill()
        self._workers[number].wait()
        last(self._rng.uniform(0, 4))
        self._workers[number] = self._start(number)
        return f"{self.name} {number} killed"

    def pause(self, last: Callable[[float], None], for_s: float) -> str:
        """Stop a worker for a while, as a machine that swaps does."""
        number = self._rng.randrange(WORKERS)
        self._workers[number].send_signal(signal.SIGSTOP)
        try:
            last(for_s)
        finally:
            self._workers[number].send_signal(signal.SIGCONT)
        return f"{self.name} {number} paused for {for_s:.1f} s"

    # --- checks --------------------------------------------------------------------------------

    def problems(self, senders: Sequence[Sender], limit_s: float) -> list[str]:
        """List the violations; call it when the cluster is healthy and writes have ended."""
        ends_s = time.monotonic() + limit_s
        problem: str | None = "the group was not looked at"
        while problem is not None and time.monotonic() < ends_s:
            time.sleep(CHECK_INTERVAL_S)
            problem = self._unfinished()
        if problem is not None:
            return [f"{limit_s:g} s after the last fault {problem}"]
        return self._verify(senders)

    def _verify(self, senders: Sequence[Sender]) -> list[str]:
        notes = [Path(self._destination(number)) for number in range(WORKERS)]
        lines = [line for each in notes if each.exists() for line in each.read_text().splitlines()]
        counts = count(lines)
        self.twice = sum(times.count(2) for times in counts.values())
        return [
            problem for sender in senders
            for problem in evaluate(sender, counts.get(sender.number, bytearray()))
        ]  # fmt: skip

    def _unfinished(self) -> str | None:
        """Describe the group's remaining work."""
        with suppress(ClientError), Admin(self._address, security=Security.chosen()) as admin:
            group = admin.describe_group(self.group)
            # A partition without a committed offset has no known lag, and adds nothing to the sum.
            if group.partitions and all(0 in (each.lag, each.latest) for each in group.partitions):
                return None
            return f"the group has a lag of {group.lag}: {group.partitions}"
        return "the group's coordinator does not answer"

    def close(self) -> None:
        """End all of them."""
        for worker in self._workers:
            worker.kill()
            worker.wait()


def count(notes: Iterable[str]) -> dict[int, bytearray]:
    """By partition and offset: how often a record was handled, 2 for more.

    Args:
        notes: ``partition start stop``, for each run of handled records.
    """
    counts: dict[int, bytearray] = {}
    for line in notes:
        partition, start, stop = map(int, line.split())
        times = counts.setdefault(partition, bytearray())
        times.extend(bytes(max(stop - len(times), 0)))
        for offset in range(start, stop):
            times[offset] = min(times[offset] + 1, 2)
    return counts


def evaluate(sender: Sender, times: bytearray) -> list[str]:
    """Report the acknowledged records that no worker handled."""
    missed = [
        offset for offset in sender.offsets
        if offset != UNKNOWN and (offset >= len(times) or not times[offset])
    ]  # fmt: skip
    if not missed:
        return []
    what = f"{len(missed)} acknowledged records of partition {sender.number}"
    return [f"{what} were handled by no worker: {missed[:10]}"]
