"""A short slice of `simulate queues`."""

from collections import Counter

import pytest

from tests.cluster.mutant_injection import changed_functions, injected
from tests.queues.culprits import CulpritScenario
from tests.queues.mutants import MUTANTS
from tests.queues.routine import RoutineScenario
from tests.queues.scenario import QueueScenario
from tests.support.history import CheckFailedError
from tests.support.seeded_bugs import Mutant
from tests.support.slices import sliced


def test_every_record_ends_once_under_faults_and_a_seed_repeats_exactly():
    outcomes = [QueueScenario(seed, short=True).run() for seed in range(5)]
    work = sum((each.work for each in outcomes), Counter())
    assert min(work["ACCEPT"], work["confirmed by commit"], work["dead letters"]) > 10
    assert QueueScenario(1, short=True).run() == outcomes[1]


def run_routine_seeds():
    return sum((RoutineScenario(seed, short=True).run().counts for seed in range(4)), Counter())


def test_routine_operation_runs_no_job_twice_at_once():
    counts = run_routine_seeds()
    assert min(counts["restart broker"], counts["move leader"], counts["deploy"]) > 0


NO_GRACE = Mutant(
    "no-grace", "queues.reclaim", "Holders.may_deliver", "not self._awaited", "True",
    "twice at once",
)  # fmt: skip


@pytest.mark.mutant_search
def test_a_leader_that_does_not_wait_for_holders_is_found():
    with injected(NO_GRACE), pytest.raises(CheckFailedError, match=NO_GRACE.effect):
        run_routine_seeds()


@pytest.mark.parametrize("seed", range(sliced(ci=2, full=6)))
def test_only_the_jobs_that_crash_workers_die(seed):
    CulpritScenario(seed).run()


def test_the_mutants_apply():
    """``hatch run mutants queues --simulate`` searches for the seeds that kill them."""
    assert all(map(changed_functions, MUTANTS))
