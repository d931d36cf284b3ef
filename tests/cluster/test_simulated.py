"""A short slice of `simulate cluster`: every kind of fault over a few seeds."""

from __future__ import annotations

import pytest

from tests.cluster.scenario import Scenario
from tests.support.slices import sliced


@pytest.mark.parametrize("first", sliced(ci=[0], full=range(0, 12, 6)))
def test_acknowledged_records_are_not_lost_duplicated_or_reordered(first: int) -> None:
    outcomes = [Scenario(seed).run() for seed in range(first, first + sliced(ci=4, full=6))]
    assert sum(outcome.acknowledged for outcome in outcomes) > 100
    assert sum(outcome.consumed for outcome in outcomes) > 100
    assert sum(outcome.followed for outcome in outcomes) > 5


def test_a_seed_repeats_exactly_and_another_differs() -> None:
    one, again, other = (Scenario(seed, sliced(ci=1.0, full=3.0)).run() for seed in (100, 100, 101))
    assert one == again
    assert one.digest != other.digest


def test_tracing_changes_nothing_and_includes_broker_logs() -> None:
    silent, told = Scenario(7, 2.0).run(), Scenario(7, 2.0, keep_trace=True).run()
    assert silent.digest == told.digest
    assert any("broker registered" in line for line in told.lines)
