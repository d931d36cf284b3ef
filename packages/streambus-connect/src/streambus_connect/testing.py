"""Crash tests for sources and sinks. They kill real ``streambus connect run`` processes.

Each test takes a configuration file with one connector, and the address of an empty cluster such as
the ``streambus_broker`` fixture. A violated guarantee raises ``AssertionError``.
"""

from __future__ import annotations

import dis
import inspect
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import contextmanager, suppress
from random import Random
from typing import TYPE_CHECKING, Any, Self

from streambus_client import Security
from streambus_connect._config.connector import load_connector
from streambus_connect._config.file import read_sections
from streambus_connect._plugin import Limits, Position, Sink
from streambus_connect._runtime.checkpoints import stored_position
from streambus_connect._runtime.cluster import Cluster, ensure_topic, retained_offsets
from streambus_connect._runtime.positions import positions_after
from streambus_connect._runtime.task import Task
from streambus_connect.errors import ConflictError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from pathlib import Path
    from types import FrameType

    from streambus_client import Record, RecordColumns, TopicPartition

__all__ = ["ConnectProcess", "crash_test_sink", "crash_test_source"]

_ITEMS_PER_STEP = 20
_STEP_S = 0.03


class ConnectProcess:
    """Starts ``streambus connect run`` with these arguments. Leaving a ``with`` block kills it.

    Attributes:
        process: The supervisor. Its log goes to this process's stderr.
    """

    def __init__(self, file: str | Path, brokers: str, *arguments: str) -> None:
        command = ["streambus_client", "connect", "run", file, "-b", brokers, *arguments]
        self.process = subprocess.Popen(  # noqa: S603 - the test's own arguments
            [sys.executable, "-m", *map(str, command)], process_group=0
        )

    def signal(self, number: int) -> None:
        """Send a signal, such as ``SIGSTOP``, to the supervisor and all its tasks."""
        if self.process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, number)

    def stop(self) -> int:
        """Shut down cleanly, and return the exit code."""
        self.process.terminate()
        return self.process.wait()

    def kill(self) -> None:
        """Kill the supervisor and all its tasks."""
        self.signal(signal.SIGKILL)
        self.process.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()


class _Trial:
    """Feeds consecutive numbers to a connector, and compares what arrives."""

    def __init__(
        self,
        start: Callable[[], ConnectProcess],
        write: Callable[[range], object],
        read: Callable[[], Iterable[int]],
        timeout_s: float,
    ) -> None:
        self._start, self._write, self._read, self._timeout_s = start, write, read, timeout_s
        self._count = 0

    def feed(self) -> None:
        self._write(range(self._count, self._count + _ITEMS_PER_STEP))
        self._count += _ITEMS_PER_STEP

    def _await_all(self, connect: ConnectProcess) -> None:
        self.feed()
        deadline = time.monotonic() + self._timeout_s
        while missing := set(range(self._count)).difference(self._read()):
            assert connect.process.poll() is None, "the connector has stopped; see its log"
            assert time.monotonic() < deadline, f"missing: {sorted(missing)[:10]}"
            time.sleep(0.1)

    def crash(self, kills: int, seed: int) -> None:
        random = Random(seed)  # noqa: S311 - timing, not secrets
        for _ in range(kills):
            with self._start() as connect:
                self._await_all(connect)
                for _ in range(random.randint(3, 15)):
                    self.feed()
                    time.sleep(random.uniform(0, _STEP_S))

    def finish(self, *, exactly_once: bool) -> None:
        with self._start() as connect:
            self._await_all(connect)
            assert connect.stop() == 0, "the connector has failed; see its log"
        extra = Counter(self._read()) - Counter(range(self._count))
        assert not (exactly_once and extra), f"duplicated: {sorted(extra)[:10]}"


@contextmanager
def _task(file: str | Path, brokers: str) -> Iterator[Task]:
    sections = read_sections(file)
    assert len(sections) == 1, "the file must have exactly one connector"
    cluster = Cluster(brokers, Security.chosen())
    with cluster.admin() as admin:
        yield Task(load_connector(sections[0]), cluster, admin)


def crash_test_source(
    file: str | Path,
    brokers: str,
    *,
    topic: str,
    write: Callable[[range], object],
    number_of: Callable[[Record], int] = lambda record: int(record.value or b""),
    kills: int = 5,
    seed: int = 0,
    timeout_s: float = 120,
) -> None:
    """Assert that each item arrives exactly once, despite kills and an uncommitted ``read``.

    Args:
        file: The configuration file.
        brokers: The cluster's address.
        topic: The topic that the source writes to.
        write: Adds one item for each number to the external system.
        number_of: Returns the number of a record's item.
        kills: How often to kill the connector.
        seed: Selects the times of the kills.
        timeout_s: How long to wait for missing items, in seconds.
    """
    numbers: list[int] = []

    def read() -> list[int]:
        for batch in consumer.batches(0.05):
            numbers.extend(map(number_of, batch.records()))
        return numbers

    with _task(file, brokers) as task, task.cluster.consumer(topic) as consumer:
        ensure_topic(task.admin, topic)
        trial = _Trial(lambda: ConnectProcess(file, brokers), write, read, timeout_s)
        trial.crash(kills, seed)
        trial.finish(exactly_once=True)
        trial.feed()
        with task.plugin() as source:
            source.open(stored_position(task))
            source.read(Limits())
        trial.finish(exactly_once=True)


class _Crash(BaseException):
    """Ends a ``write`` at a chosen line."""


def _interrupt_writes(task: Task, where: TopicPartition, feed: Callable[[], None]) -> None:
    """End one ``write`` at each line of its module. A kill rarely falls between two commits."""
    module = inspect.getfile(inspect.unwrap(task.connector.plugin.write))
    visited: set[int] = set()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if event == "line" and frame.f_lineno not in visited:
            visited.add(frame.f_lineno)
            # An exception at a line such as `try:` would bypass the enclosing `with` blocks.
            if frame.f_code.co_code[frame.f_lasti] != dis.opmap["NOP"]:
                raise _Crash
        return trace if frame.f_code.co_filename == module else None

    batches: dict[int, RecordColumns] = {}
    while True:
        with task.plugin() as sink, suppress(_Crash):
            old = sink.positions([where])
            sink.recover([where])
            while (start := old[where].offset) not in batches:
                feed()
                end = retained_offsets(task.admin, where.topic)[where].stop
                batches = {x.offsets[0]: x for x in task.cluster.read({where: range(start, end)})}
            new, former_trace = positions_after([batches[start]]), sys.gettrace()
            sys.settrace(trace)
            try:
                sink.write([batches[start]], old, new)
                return
            finally:
                sys.settrace(former_trace)


def crash_test_sink(
    file: str | Path,
    brokers: str,
    *,
    read: Callable[[], Iterable[int]],
    value_of: Callable[[int], bytes] = lambda number: b'{"id": %d}' % number,
    kills: int = 5,
    seed: int = 0,
    timeout_s: float = 120,
) -> None:
    """Assert that each record arrives despite kills; for a ``Sink``, exactly once.

    A ``Sink`` must also refuse the write of a former owner, and survive a ``write`` that ends at
    any line. Set a short ``flush_ms``.

    Args:
        file: The configuration file. The test writes to the sink's first topic.
        brokers: The cluster's address.
        read: Returns the number of each item in the destination, including duplicates.
        value_of: Returns the record's value for a number. Its key is ``{"id": NUMBER}``.
        kills: How often to kill the connector.
        seed: Selects the times of the kills.
        timeout_s: How long to wait for missing items, in seconds.
    """

    def write(numbers: range) -> None:
        keys = [b'{"id": %d}' % each for each in numbers]
        producer.submit_many(topic, list(map(value_of, numbers)), keys).result()

    with _task(file, brokers) as task, task.cluster.producer() as producer:
        topic = ensure_topic(task.admin, task.context.topics[0], partitions=3).name
        trial = _Trial(lambda: ConnectProcess(file, brokers), write, read, timeout_s)
        if not issubclass(task.connector.plugin, Sink):
            trial.crash(kills, seed)
            trial.finish(exactly_once=False)
            return
        trial.feed()
        trial.feed()
        batches = list(task.cluster.read(retained_offsets(task.admin, topic)))
        first, second, *_ = (each for each in batches if each.partition == batches[0].partition)
        old: dict[TopicPartition, Position] = {}
        for batch in (first, second):  # without and with a stored position
            new = positions_after([batch])
            with task.plugin() as owner, task.plugin() as former:
                for found in (former.positions(list(new)), owner.positions(list(new))):
                    assert found == old, f"positions returned {found}, and not {old}"
                owner.write([batch], old, new)
                with suppress(ConflictError):
                    former.write([batch], old, new)
                    raise AssertionError("a write with outdated positions must raise ConflictError")
            old = new
        _interrupt_writes(task, next(iter(old)), trial.feed)
        trial.crash(kills, seed)
        trial.finish(exactly_once=True)
