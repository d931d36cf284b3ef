"""A short slice of `simulate coordinators`, and bugs of the shell that it finds."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from streambus_broker.coordinators import shard
from tests.cluster.mutant_injection import injected
from tests.coordinators.scenario import GroupScenario
from tests.support.seeded_bugs import Mutant
from tests.support.slices import sliced

MUTANTS = [
    Mutant(
        "answers-before-commit",
        "coordinators.deferred_responses",
        "DeferredResponses.respond_when_committed",
        "if self.is_committed(end):",
        "if True:",
        "a commit is answered when it is written, not when it is committed",
    ),
    Mutant(
        "serves-after-leadership",
        "coordinators.service",
        "CoordinatorService._get_or_start",
        "if known is not None and known.is_leader:",
        "if known is not None:",
        "a deposed coordinator answers from memory",
    ),
    Mutant(
        "head-goes-too-early",
        "coordinators.coordinator",
        "Coordinator.compact_log",
        "self.when_committed(partial(self._delete_log_prefix, self.shard.first_live_offset))",
        "self._node.store.delete_before(log, log.next_offset, log.end_position)",
        "the old part of the log is deleted before its copy is committed",
    ),
]
SEEDS_MAX = 20


@pytest.fixture(autouse=True)
def _short_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have coordinators write live entries again soon."""
    monkeypatch.setattr(shard, "REFRESH_BYTES_MIN", 3000)


def test_partitions_have_one_reader_and_records_are_handled() -> None:
    seeds = range(sliced(ci=1, full=3))
    outcomes = [GroupScenario(seed, 5.0).run() for seed in seeds]
    assert sum(outcome.consumed for outcome in outcomes) > 100
    assert all(outcome.cut for outcome in outcomes)
    assert GroupScenario(seeds[-1], 5.0).run() == outcomes[-1], "a seed does not repeat exactly"


def test_no_duplicates_without_faults() -> None:
    assert GroupScenario(1, 10.0, troubles=False).run().consumed > 100


@pytest.mark.mutant_search
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_seeded_bug_is_found(mutant: Mutant) -> None:
    found = r"is read by|was answered|knows|nobody|lag|after the last trouble"
    with injected(mutant), pytest.raises(Exception, match=found):
        for seed in range(SEEDS_MAX):
            GroupScenario(seed).run()
    GroupScenario(seed).run()  # the seed fails only because of the bug


def test_a_short_run_is_the_same_in_its_family_and_alone() -> None:
    """In a process of its own: the families fork, and this one has threads."""
    program = (
        "from functools import partial\n"
        "from tests.coordinators.forked_runs import ForkedRuns\n"
        "from tests.transactions.scenario import CopyScenario\n"
        "families = ForkedRuns(partial(CopyScenario, short=True))\n"
        "together = [families.run(seed, None) for seed in (8, 9)]\n"
        "assert together == [CopyScenario(seed, short=True).run() for seed in (8, 9)]\n"
        "assert together[0].digest != together[1].digest\n"
    )
    subprocess.run([sys.executable, "-c", program], cwd=Path(__file__).parents[2], check=True)
