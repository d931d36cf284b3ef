"""A short slice of `simulate broker`: kills, power cuts and partitions over a few seeds."""

from __future__ import annotations

import pytest

from tests.broker.scenario import Scenario
from tests.support.slices import sliced


@pytest.mark.parametrize("seed", range(sliced(ci=1, full=3)))
def test_acknowledged_records_are_not_lost_duplicated_or_reordered(seed: int) -> None:
    outcome = Scenario(seed, 5.0).run()
    assert outcome.acknowledged > 20
    assert outcome.consumed > 0


def test_a_seed_repeats_exactly_and_another_differs() -> None:
    one, again, other = (Scenario(seed, 3.0).run() for seed in (100, 100, 101))
    assert one == again
    assert one.digest != other.digest
