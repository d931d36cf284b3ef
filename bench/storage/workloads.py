"""YCSB A to F, patterns of RocksDB's db_bench, and a queue, run on one engine.

The workloads run in order on one database, which is never compacted by hand. Each prepares its
calls beforehand. Their number must not depend on the speed of the engine or the machine: a few
writes more or less decide whether an LSM tree has just merged its tables, and a later scan pays for
each table. So only the last workload on a database has a time limit, and the one whose writer is
paced by the clock.
"""

from __future__ import annotations

import gc
import math
import tempfile
import threading
import time
from contextlib import closing, suppress
from itertools import pairwise
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from bench.storage.contenders import ENGINES
from bench.storage.dataset import KEY_BYTES, PREFIX_BYTES, Dataset
from bench.storage.idle import wait_until_idle

if TYPE_CHECKING:
    from collections.abc import Callable

    from bench.storage.contenders import Contender

    Call = tuple[Callable[..., object], tuple[Any, ...]]

SEED = 1
BATCH_ENTRIES = 1_000
QUEUED_ENTRIES = 10_000
WRITER_BYTES_PER_S = 2e6
LONGEST = "updates during flushes, maximum"
"""The only figure in milliseconds; all others are microseconds for each operation."""


class Plan(NamedTuple):
    """The size of a run.

    Attributes:
        records: The number of records to load.
        value_bytes: The length of each value.
        operations: The calls of a workload; a workload of scans makes a tenth as many.
        seconds: The time limit of the queue and of the reads beside a writer. Random puts get twice
            as long, and the updates during flushes four times.
    """

    records: int
    value_bytes: int
    operations: int
    seconds: float


class WrongResultError(Exception):
    """An engine did not return the entries that it was given."""


def _expect(found: object, expected: object) -> None:
    if found != expected:
        raise WrongResultError(f"expected {expected!r:.60}, but read {found!r:.60}")


def _read_files(directory: str) -> None:
    """Bring a database's files back into the page cache, which some kernels empty when idle."""
    buffer = bytearray(1 << 18)
    for path in Path(directory).iterdir():
        # An engine may delete a file meanwhile, and Windows refuses to read a locked one.
        with suppress(FileNotFoundError, PermissionError), path.open("rb", buffering=0) as file:
            while file.readinto(buffer):
                pass


def _durations(calls: list[Call], seconds: float = math.inf) -> list[float]:
    """Make the calls until the time is up, and return the duration of each."""
    clock = time.perf_counter
    moments = [clock()]
    deadline = moments[0] + seconds
    for function, arguments in calls:
        function(*arguments)
        moments.append(now := clock())
        if now > deadline:
            break
    return [end - start for start, end in pairwise(moments)]


class _Run:
    """The workloads on one database. Each returns its figure."""

    def __init__(self, engine: Contender, data: Dataset, plan: Plan) -> None:
        self._engine = engine
        self._data = data
        self._plan = plan
        self._scans = max(1, plan.operations // 10)

    def _mean_us(self, calls: list[Call], seconds: float = math.inf) -> float:
        durations = _durations(calls, seconds)
        return 1e6 * sum(durations) / len(durations)

    def _update(self, key: bytes) -> None:
        self._engine.put(key, self._data.value(key))

    def _modify(self, key: bytes) -> None:
        self._engine.put(key, self._engine.get(key)[::-1])

    def _insert(self, key: bytes) -> None:
        self._data.count += 1
        self._update(key)

    def _mixed(self, keys: list[bytes], share: float, write: Callable[[bytes], None]) -> list[Call]:
        """Write a share of the keys, and read the others."""
        draw, get = self._data.random.random, self._engine.get
        return [(write if draw() < share else get, (key,)) for key in keys]

    def _with_inserts(self, count: int, read: Callable[[int, int], Call]) -> list[Call]:
        """Mix 5 % inserts into reads; ``read`` gets the call's position and the newest record."""
        data = self._data
        newest = data.count - 1
        calls: list[Call] = []
        for position in range(count):
            if data.random.random() < 0.05:
                newest += 1
                calls.append((self._insert, (data.key(newest),)))
            else:
                calls.append(read(position, newest))
        return calls

    def load(self) -> float:
        data = self._data
        pairs = [(key, data.value(key)) for key in map(data.key, range(data.loaded))]
        starts = range(0, len(pairs), BATCH_ENTRIES)
        calls: list[Call] = [
            (self._engine.put_batch, (pairs[start : start + BATCH_ENTRIES],)) for start in starts
        ]
        seconds = sum(_durations(calls))
        for key, value in pairs[:: max(1, len(pairs) // 20)]:
            _expect(self._engine.get(key), value)
        return 1e6 * seconds / len(pairs)

    def popular(self, write_share: float, *, modifies: bool = False) -> float:
        keys = self._data.popular_keys(self._plan.operations)
        write = self._modify if modifies else self._update
        return self._mean_us(self._mixed(keys, write_share, write))

    def latest(self) -> float:
        ranks = self._data.ranks(self._plan.operations)

        def read(position: int, newest: int) -> Call:
            return self._engine.get, (self._data.key(newest - ranks[position]),)

        return self._mean_us(self._with_inserts(len(ranks), read))

    def ranges(self) -> float:
        starts = self._data.popular_keys(self._scans)

        def read(position: int, _: int) -> Call:
            return self._engine.scan, (starts[position], self._data.random.randint(1, 100))

        return self._mean_us(self._with_inserts(len(starts), read))

    def uniform(self) -> float:
        keys = self._data.uniform_keys(self._plan.operations)
        return self._mean_us([(self._engine.get, (key,)) for key in keys])

    def ten_entries(self, *, has_limit: bool) -> float:
        read = self._engine.scan if has_limit else self._engine.take
        return self._mean_us([(read, (key, 10)) for key in self._data.uniform_keys(self._scans)])

    def prefixes(self) -> float:
        keys = self._data.uniform_keys(self._scans)
        return self._mean_us([(self._engine.with_prefix, (key[:PREFIX_BYTES],)) for key in keys])

    def uniform_beside_writer(self) -> float:
        reads = self._mixed(self._data.uniform_keys(self._plan.operations), 0, self._update)
        keys = self._data.uniform_keys(self._plan.operations)
        pause_s = (KEY_BYTES + self._data.value_bytes) / WRITER_BYTES_PER_S
        ended = threading.Event()

        def write() -> None:
            start = time.perf_counter()
            for number, key in enumerate(keys):
                is_ahead = time.perf_counter() < start + number * pause_s
                if ended.wait(0.001) if is_ahead else ended.is_set():
                    return
                self._update(key)

        writer = threading.Thread(target=write)
        writer.start()
        try:
            return self._mean_us(reads, self._plan.seconds)
        finally:
            ended.set()
            writer.join()

    def full_scan(self) -> float:
        start = time.perf_counter()
        count = 0
        for _ in self._engine.iterate(b""):
            count += 1
        seconds = time.perf_counter() - start
        _expect(count, self._data.count)
        self._check_range_reads()
        return 1e6 * seconds / count

    def _check_range_reads(self) -> None:
        """Compare the range reads with each other, and with point reads."""
        engine = self._engine
        for key in self._data.uniform_keys(20):
            prefix = key[:PREFIX_BYTES]
            pairs = engine.with_prefix(prefix)
            _expect(dict(pairs).get(key), engine.get(key))
            _expect(engine.scan(prefix, len(pairs)), sorted(pairs, key=itemgetter(0)))
            _expect(engine.take(prefix, len(pairs)), pairs)

    def longest_update_ms(self) -> float:
        keys = self._data.uniform_keys(2 * self._data.loaded)
        return 1e3 * max(_durations(self._mixed(keys, 0.9, self._update), 4 * self._plan.seconds))

    def fill(self) -> float:
        keys = self._data.uniform_keys(self._data.loaded)
        return self._mean_us([(self._update, (key,)) for key in keys], 2 * self._plan.seconds)

    def queue(self) -> float:
        engine = self._engine
        keys = [b"%016d" % number for number in range(QUEUED_ENTRIES + self._plan.operations)]
        engine.put_batch([(key, self._data.value(key)) for key in keys[:QUEUED_ENTRIES]])

        def turn(head: bytes, tail: bytes) -> None:
            self._update(tail)
            _expect(engine.first()[0], head)
            engine.delete(head)

        ends = zip(keys, keys[QUEUED_ENTRIES:], strict=False)
        return self._mean_us([(turn, pair) for pair in ends], self._plan.seconds)


_WORKLOADS_BY_DATABASE: list[dict[str, Callable[[_Run], float]]] = [
    {
        "load": _Run.load,
        "YCSB A": lambda run: run.popular(0.5),
        "YCSB B": lambda run: run.popular(0.05),
        "YCSB C": lambda run: run.popular(0),
        "YCSB F": lambda run: run.popular(0.5, modifies=True),
        "YCSB D": _Run.latest,
        "YCSB E": _Run.ranges,
        "random reads": _Run.uniform,
        "scan with a limit": lambda run: run.ten_entries(has_limit=True),
        "scan left early": lambda run: run.ten_entries(has_limit=False),
        "prefix": _Run.prefixes,
        "reads beside a writer": _Run.uniform_beside_writer,
        "full scan": _Run.full_scan,
        LONGEST: _Run.longest_update_ms,
    },
    {"random puts": _Run.fill},
    {"queue": _Run.queue},
]


def measure(name: str, plan: Plan) -> dict[str, float]:
    """Run every workload on one engine, and return the figures. Call it in a process of its own.

    Raises:
        WrongResultError: The engine returned other entries than it was given.
    """
    data = Dataset(plan.records, plan.value_bytes, SEED)
    figures: dict[str, float] = {}
    young, middle, _ = gc.get_threshold()
    gc.set_threshold(young, middle, 1 << 30)  # a full collection would time our lists of calls

    for workloads in _WORKLOADS_BY_DATABASE:
        with (
            tempfile.TemporaryDirectory(prefix="streambus-bench-") as directory,
            closing(ENGINES[name](directory)) as engine,
        ):
            run = _Run(engine, data, plan)
            for what, workload in workloads.items():
                data.random.seed(f"{SEED} {what}")  # a change to one leaves the others as they are
                wait_until_idle()
                _read_files(directory)
                figures[what] = workload(run)
    return figures
