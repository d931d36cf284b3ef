"""A short slice of `simulate consistency`, and the bugs that it has to find."""

from collections import Counter

import pytest

from tests.consistency.mutants import BUGS, first_failure
from tests.consistency.scenario import WORKLOADS, ConsistencyScenario


def test_guarantees_hold_for_every_program():
    counts = Counter()
    for seed in range(20):
        print("seed", seed)
        outcome = ConsistencyScenario(seed).run()
        counts += outcome.counts + outcome.work
    programs = [kind.__name__ for each in WORKLOADS for kind in each]
    faults = ["delivery after close", "lost response", "wrong clock", "changed setting"]
    assert [each for each in programs + faults if not counts[each]] == []


def test_a_seed_repeats_exactly():
    assert ConsistencyScenario(3).run() == ConsistencyScenario(3).run()


@pytest.mark.parametrize("name", BUGS)
def test_a_seeded_bug_is_found(name):
    assert first_failure(name, 150)
