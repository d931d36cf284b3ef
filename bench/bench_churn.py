"""``hatch run bench churn``: the cost of storage operations after N and 10 N deletes.

The method is described in docs/benchmarks/storage.md.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import itertools
import math
import tempfile
import time
from collections import defaultdict, deque
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import diskcache
import plyvel

from bench.report import Report, Row, Sample, compare, interleave, ratio_at_most
from bench.storage import churn
from streambus_storage import LSMTree, Options

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

GROWTH = ratio_at_most(2)
CALLS = 100
BASELINE_SECONDS_MAX = 2
"""Another store stops after this much CPU time, which favours it if it slows down."""


class _LevelDB:
    """LevelDB with the methods that the portable workloads call."""

    def __init__(self, path: str) -> None:
        db = plyvel.DB(path, create_if_missing=True)
        self.put, self.delete, self.scan, self.close = db.put, db.delete, db.iterator, db.close

    def first(self, prefix: bytes) -> Any:
        return next(self.scan(prefix=prefix))

    def last(self, prefix: bytes) -> Any:
        return next(self.scan(prefix=prefix, reverse=True))

    def delete_range(self, start: bytes, stop: bytes) -> None:
        for key, _ in self.scan(start=start, stop=stop):
            self.delete(key)


def _diskcache_queue(backlog: int, cache: Any) -> Iterator[object]:
    for number in itertools.count():
        cache.push(churn.VALUE)
        if number >= backlog:
            yield cache.pull()


def _diskcache_cache(keys: int, ttl_seconds: float, cache: Any) -> Iterator[object]:
    for number in itertools.count():
        key = churn.scattered(number % keys)
        cache.set(key, churn.VALUE, expire=ttl_seconds)
        yield cache.get(key)


_DISKCACHE = {
    "queue of 1": partial(_diskcache_queue, 0),
    "queue of 100": partial(_diskcache_queue, churn.LIVE),
    "expiring cache": partial(_diskcache_cache, 2**32, 0.02),  # its clock cannot be replaced
    "refreshed cache": partial(_diskcache_cache, churn.LIVE, 3600),
}


def _open(path: str, style: str = "leveled", **options: Any) -> LSMTree:
    """Open a tree whose background work counts towards this process's CPU time."""
    return LSMTree.open(path, Options(helper_processes=False, **churn.STYLES[style], **options))


def _microseconds(steps: Iterator[object], count: int) -> float:
    began = time.process_time()
    deque(itertools.islice(steps, count), maxlen=0)
    return (time.process_time() - began) / count * 1e6


def _run(
    open_store: Callable[[str], Any],
    workload: churn.Workload,
    count: int,
    seconds_max: float = math.inf,
) -> float:
    with tempfile.TemporaryDirectory() as path, contextlib.closing(open_store(path)) as store:
        steps = workload(store)
        next(steps)
        costs: list[float] = []
        deadline = time.process_time() + seconds_max
        while len(costs) * CALLS < count and time.process_time() < deadline:
            costs.append(_microseconds(steps, CALLS))
        return sum(costs) / len(costs)


def _growth(what: str, cases: dict[str, dict[str, Sample]]) -> Row:
    """Return the row of the case whose cost grew most."""
    rows = (
        compare(what, times, "µs", ours="10 N", baseline="at N", target=GROWTH, note=case)
        for case, times in cases.items()
    )
    return max(rows, key=lambda row: row.ratio or 0)


def _sizes(count: int) -> dict[str, int]:
    return {"at N": count, "10 N": 10 * count}


def workloads(count: int, repeats: int) -> Iterator[Row]:
    """Run each workload with the default options, and on the other stores."""
    for name, workload in churn.WORKLOADS.items():
        runs = {size: partial(_run, _open, workload, n) for size, n in _sizes(count).items()}
        row = _growth(name, {"": interleave(runs, repeats=repeats)})
        yield row
        for other, store, theirs in (
            ("LevelDB", _LevelDB, churn.PORTABLE.get(name)),
            ("diskcache", diskcache.Cache, _DISKCACHE.get(name)),
        ):
            if theirs is not None:
                cost = _run(store, theirs, 10 * count, BASELINE_SECONDS_MAX)
                yield Row(name, row.figure, "µs", other, cost, ratio_at_most(1))


def flushing(count: int, repeats: int) -> Iterator[Row]:
    """Run each workload once in both styles, with a flush after every N / 4 operations."""
    del repeats

    def flushed(workload: churn.Workload, tree: LSMTree) -> Iterator[object]:
        for number, step in enumerate(workload(tree)):
            if number % (count // 4) == 0:
                tree.flush()
            yield step

    for name, workload in churn.WORKLOADS.items():
        if not name.startswith("one transaction"):
            cases = {}
            for style in churn.STYLES:
                run = partial(_run, partial(_open, style=style), partial(flushed, workload))
                cases[style] = {size: Sample((run(n),)) for size, n in _sizes(count).items()}
            yield _growth(f"{name}, with flushes", cases)


def operations(count: int, repeats: int) -> Iterator[Row]:
    """Repeat each operation on ten live keys among deleted ones, which are never compacted."""
    cases: dict[str, dict[str, dict[str, Sample]]] = defaultdict(dict)
    for deletes, place in itertools.product(churn.DELETES, ["memtable", *churn.STYLES]):
        with contextlib.ExitStack() as stack:
            trees = {}
            for size, n in _sizes(count).items():
                path = stack.enter_context(tempfile.TemporaryDirectory())
                style = "leveled" if place == "memtable" else place
                reopen = partial(_open, path, style, automatic_compaction=False)
                tree = stack.enter_context(reopen(memtable_bytes=1 << 30))
                churn.leave_history(tree, n, deletes, flush=place == style)
                if place == style:
                    tree.close()
                    tree = stack.enter_context(reopen())
                trees[size] = tree
            for name, call in churn.OPERATIONS.items():
                runs = {
                    size: partial(_microseconds, map(call, itertools.repeat(tree)), CALLS)
                    for size, tree in trees.items()
                }
                times = interleave(runs, repeats=repeats, warm_up=True)
                cases[name][f"{deletes} deletes, {place}"] = times
    return itertools.starmap(_growth, cases.items())


def maintenance(count: int, repeats: int) -> Iterator[Row]:
    """Time the operations on whole trees after 3 N point deletes and their compaction."""
    times: dict[str, Any] = defaultdict(
        lambda: defaultdict(lambda: defaultdict(lambda: Sample(())))
    )
    calls: dict[str, Callable[[LSMTree], object]] = {
        "open read-only, first, catch_up, close": _read_once,
        "verify, scrub": lambda tree: (tree.verify(), list(tree.scrub())),
        "checkpoint": lambda tree: tree.checkpoint(tree.path + "-copy"),
        "ingest": lambda tree: tree.ingest([(b"key", churn.VALUE)]),
        "compact": LSMTree.compact,
    }
    for _, style, (size, n) in itertools.product(
        range(repeats), churn.STYLES, _sizes(count).items()
    ):
        with tempfile.TemporaryDirectory() as path, _open(f"{path}/tree", style) as tree:
            churn.leave_history(tree, 3 * n, "point", flush=True)
            deadline = time.monotonic() + 5
            while not tree.stats().merges and time.monotonic() < deadline:
                time.sleep(0.05)
            time.sleep(0.3)  # the worker removes the merged tables
            tree.snapshot().close()  # frees the flushed memtables now, not during a measurement
            for name, call in calls.items():
                samples = times[name][style]
                samples[size] = Sample((*samples[size].values, _microseconds(map(call, [tree]), 1)))
    return itertools.starmap(_growth, times.items())


def _read_once(tree: LSMTree) -> object:
    with LSMTree.open(tree.path, read_only=True) as reader:
        return reader.first(), reader.catch_up()


PARTS = {part.__name__: part for part in (workloads, flushing, operations, maintenance)}


def main(arguments: list[str]) -> int:
    """Run the suite; returns an exit code."""
    parser = argparse.ArgumentParser(prog="hatch run bench churn", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--count", type=int, default=1000, help="N")
    parser.add_argument("--repeats", type=int, default=3, help="rounds of each timing")
    parser.add_argument("--record", action="store_true", help="save the results for the docs")
    parser.add_argument("--strict", action="store_true", help="exit 1 if a target is missed")
    options = parser.parse_args(arguments)
    settings = {"count": options.count, "repeats": options.repeats}
    report = Report("churn", title="Storage after many deletes", options=settings)
    gc.freeze()  # each measurement begins with a collection
    for part in options.only:
        report.add(
            *(replace(row, part=part) for row in PARTS[part](options.count, options.repeats))
        )
    gc.unfreeze()
    return report.finish(save=options.record, strict=options.strict)
