"""A short slice of `simulate cluster --progress`."""

import pytest

from tests.cluster.progress import MBIT, Conditions, NoProgressError, ProgressScenario
from tests.support.slices import full_only

CASES = {
    "the first rack has most of the first brokers": Conditions("aabbc", "rack loses power"),
    "a leader reaches only the controller": Conditions("abca", "leader loses followers"),
    "backlogs share a slow line": Conditions(
        "a", client_bytes_per_s=5 * MBIT, producers=8, records=400
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_work_gets_done_when(case):
    given = CASES[case]
    assert ProgressScenario(1, conditions=given).run().consumed == given.producers * given.records


@pytest.mark.parametrize(
    "seed", [13, pytest.param(19, marks=full_only), pytest.param(27, marks=full_only)]
)
def test_work_gets_done_in_drawn_conditions(seed):
    assert ProgressScenario(seed).run().consumed


@full_only
def test_a_seed_repeats_exactly():
    assert ProgressScenario(4).run() == ProgressScenario(4).run()


def test_the_check_fails_without_a_path():
    with pytest.raises(NoProgressError, match="unfinished"):
        ProgressScenario(1, conditions=Conditions("a", "rack is cut off")).run()
