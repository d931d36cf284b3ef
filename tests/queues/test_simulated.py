"""A short slice of `simulate queues`, and the seeded bugs that its checks have to find."""

from collections import Counter

import pytest

from tests.queues.mutants import MUTANTS, first_failing_seed
from tests.queues.scenario import QueueScenario


def test_every_record_ends_once_under_faults():
    work = sum((QueueScenario(seed, short=True).run().work for seed in range(8)), Counter())
    assert min(work["ACCEPT"], work["confirmed by commit"], work["dead letters"]) > 10


def test_a_seed_repeats_exactly():
    assert QueueScenario(5, short=True).run() == QueueScenario(5, short=True).run()


@pytest.mark.timeout(900)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_seeded_bug_is_found(mutant):
    assert first_failing_seed(mutant, range(200)) is not None
