"""The totals of the demo workers' counts."""

from __future__ import annotations

from streambus_broker.demo.workers import Counted, Counts, summed


def test_lines_that_were_counted_twice_are_noticed() -> None:
    once = [Counted(0, 0, 10, 70), Counted(0, 10, 12, 9), Counted(1, 0, 5, 50)]
    assert summed(once) == Counts(17, 129, 0)
    assert summed([*once, Counted(0, 8, 11, 20)]) == Counts(20, 149, 3)
