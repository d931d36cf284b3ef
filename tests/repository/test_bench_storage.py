"""The storage benchmark measures every engine on the same history, however slow the machine is."""

import multiprocessing
from concurrent.futures import ProcessPoolExecutor

from bench.storage.contenders import ENGINES
from bench.storage.workloads import Plan, measure


def writes_before_first_scan(plan):
    writes, counts = [], []

    class Counting(ENGINES["SQLite"]):
        def put(self, key, value):
            writes.append(key)
            super().put(key, value)

        def scan(self, start, count):
            counts.append(len(writes))
            return super().scan(start, count)

    ENGINES["counting"] = Counting
    measure("counting", plan)
    return counts[0]


def test_time_limit_does_not_cut_the_writes_before_the_scans():
    plan = Plan(records=200, value_bytes=10, operations=200, seconds=0)
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        writes = process.submit(writes_before_first_scan, plan).result()
    assert writes > 0.9 * plan.operations  # half of YCSB A and half of F
