"""The totals of the demo workers' counts."""

from __future__ import annotations

from streambus_broker.demo.workers import Counts, WorkerResult, sum_results


def test_lines_that_were_counted_twice_are_noticed() -> None:
    once = [WorkerResult(0, 0, 10, 70), WorkerResult(0, 10, 12, 9), WorkerResult(1, 0, 5, 50)]
    assert sum_results(once) == Counts(17, 129, 0)
    assert sum_results([*once, WorkerResult(0, 8, 11, 20)]) == Counts(20, 149, 3)
