"""A group of worker processes, one of which is killed, and a check of their results."""

from __future__ import annotations

import json
import subprocess
import time
from contextlib import ExitStack
from typing import TYPE_CHECKING

from streambus_broker.demo.server import RUN_MODULE
from streambus_client import Admin, Consumer
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable

RESULTS = "counts"
WORKERS = 3
_WAIT_TIMEOUT_S = 120.0  # without any new result
_QUIET_S = 0.5  # how long to wait for unexpected extra results


class WorkerResult(NamedTuple):
    """One worker result: the total size of the lines in an offset range of a partition."""

    partition: int
    start: int
    stop: int
    size_bytes: int


class Counts(NamedTuple):
    """The totals of all results.

    Attributes:
        lines: Lines that were counted.
        size_bytes: The total size of the counted lines.
        twice: Lines that were counted more than once.
    """

    lines: int
    size_bytes: int
    twice: int


def sum_results(results: Iterable[WorkerResult]) -> Counts:
    """Sum the workers' results, and count the lines that were processed more than once."""
    lines = size_bytes = twice = 0
    ends: dict[int, int] = {}
    for partition, start, stop, counted_bytes in sorted(results):
        lines += stop - start
        size_bytes += counted_bytes
        twice += max(0, min(stop, ends.get(partition, 0)) - start)
        ends[partition] = max(stop, ends.get(partition, 0))
    return Counts(lines, size_bytes, twice)


def count_lines(address: str, topic: str, total: int) -> Counts:
    """Count the lines of a topic with workers, and kill one worker meanwhile.

    Args:
        address: The brokers.
        topic: The topic whose lines are counted.
        total: How many lines there are.
    """
    with Admin(address) as admin:
        admin.create_topic(RESULTS, partitions=1)
    command = [*RUN_MODULE, "streambus_broker.demo.worker", address, topic, RESULTS]
    found: list[WorkerResult] = []
    with ExitStack() as stack:
        reader = stack.enter_context(Consumer(address, RESULTS, start="earliest"))
        workers = []
        for _ in range(WORKERS):
            workers.append(subprocess.Popen(command))  # noqa: S603 - our own interpreter and module
            stack.callback(workers[-1].wait)
            stack.callback(workers[-1].kill)
        deadline_s = time.monotonic() + _WAIT_TIMEOUT_S
        while time.monotonic() < deadline_s:
            complete = sum_results(found).lines >= total
            records = reader.poll(timeout=_QUIET_S)
            found += [WorkerResult(*json.loads(record.value or b"")) for record in records]
            if records:
                workers[0].kill()
                deadline_s = time.monotonic() + _WAIT_TIMEOUT_S
            if complete and not records:
                break
    return sum_results(found)
