"""Every mutant still applies: its source text occurs exactly once, inside a function."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.cluster.mutant_injection import changed_functions
from tests.cluster.mutant_list import MUTANTS
from tests.cluster.mutant_trials import Trial, TrialLog, run_trial
from tests.cluster.mutants import misses_max
from tests.repository.conftest import ROOT
from tests.support.seeded_bugs import Mutant

if TYPE_CHECKING:
    from pathlib import Path


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_seeded_bug_changes_a_function(mutant: Mutant) -> None:
    assert changed_functions(mutant)
    if mutant.test is not None:
        file, _, name = mutant.test.partition("::")
        assert f"def {name}" in (ROOT / file).read_text("utf-8")


def test_names_are_unique() -> None:
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)
    assert len(MUTANTS) >= 40


def test_missing_mutation_site_is_reported() -> None:
    leading = "LeaderReplication.reset_follower"
    with pytest.raises(LookupError, match="found 0 times"):
        changed_functions(Mutant("gone", "partitions.leader", leading, "no such code", "", ""))
    with pytest.raises(LookupError, match="no function"):
        changed_functions(
            Mutant("none", "partitions.leader", "reset_follower", "known", "unknown", "")
        )


def test_attempt_record_is_shared_and_resumed(tmp_path: Path) -> None:
    one, other = MUTANTS[:2]
    path = tmp_path / "tries.json"
    mine, theirs = TrialLog(path, MUTANTS), TrialLog(path, MUTANTS)
    mine.add(one, Trial(1, found=True, cpu_s=1.5, seeds=3, how="seed 5"))
    theirs.add(other, Trial(1, found=False, cpu_s=60.0, seeds=99, how=""))
    mine.add(one, Trial(2, found=False, cpu_s=60.0, seeds=99, how=""))
    found = TrialLog(path, MUTANTS)
    assert (found.tried[one.name].found, found.tried[one.name].misses) == (1, 1)
    assert found.tried[one.name].median_s == pytest.approx(30.75)
    assert found.tried[other.name].misses == 1
    found.forget(one)
    assert not TrialLog(path, MUTANTS).tried[one.name].tries


def test_tries_of_another_change_do_not_count(tmp_path: Path) -> None:
    path, one = tmp_path / "tries.json", MUTANTS[0]
    TrialLog(path, MUTANTS).add(one, Trial(1, found=True, cpu_s=1.0, seeds=1, how=""))
    changed = TrialLog(path, [one._replace(new="something else")])
    assert not changed.tried[one.name].tries


def test_attempt_finds_the_bug_without_changing_this_process() -> None:
    (mutant,) = (each for each in MUTANTS if each.name == "records-not-synced")
    before = [function.__code__ for function, _ in changed_functions(mutant)]
    outcome = run_trial(mutant, 1, 60.0)
    assert outcome.found
    assert outcome.how.startswith("seed 10000")
    assert [function.__code__ for function, _ in changed_functions(mutant)] == before


def test_one_of_twenty_may_miss() -> None:
    assert [misses_max(tries) for tries in (1, 19, 20, 39, 40)] == [0, 0, 1, 1, 2]
