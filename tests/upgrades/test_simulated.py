"""Simulated upgrades succeed, and the simulation finds seeded cluster version bugs."""

from __future__ import annotations

import pytest

from tests.cluster.mutant_injection import injected
from tests.support.seeded_bugs import Mutant
from tests.support.slices import sliced
from tests.upgrades.releases import EARLIER_LEVELS
from tests.upgrades.scenario import UpgradeScenario

SEEDS_MAX = 10
MUTANTS = [
    Mutant(
        "new-command-before-its-level", "quorum.metadata", "MetadataQuorum._check_level",
        "check_level(self.state, command)", "pass", "cannot read",
    ),
    Mutant(
        "refused-rise-enters-the-log", "quorum.metadata", "MetadataQuorum._check_level",
        "check_upgrade(self.state, command.level)", "pass", "cannot read",
    ),
    Mutant(
        "new-field-always-written", "controller.commands", "encode_command",
        "row[-1] != each.default", "True", "cannot read",
    ),
    Mutant(
        "absent-broker-does-not-count", "controller.cluster_version", "check_upgrade",
        "each.level_max < level", "each.level_max < level and not each.fenced", "rose early",
    ),
    Mutant(
        "finalised-without-waiting", "liveness.upgrade_finalizer", "UpgradeFinalizer.check",
        "now_s - self._since_s < after_ms / 1000", "False", "rose early",
    ),
    Mutant(
        "way-back-not-registered", "controller.registration", "register",
        "level_max=command.level_max",
        "level_max=max(command.level_max, (known or command).level_max)",
        "rose early",
    ),
]  # fmt: skip


@pytest.mark.parametrize(
    "seed", sliced(ci=[EARLIER_LEVELS[0], EARLIER_LEVELS[-1]], full=EARLIER_LEVELS)
)  # one from each level
def test_upgrade_and_rollback_succeed_under_faults(seed: int) -> None:
    outcome = UpgradeScenario(seed, 10.0).run()
    assert outcome.counts["back"] > 0
    assert outcome.acknowledged > 20


@pytest.mark.mutant_search
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_seeded_bug_is_found(mutant: Mutant) -> None:
    with injected(mutant), pytest.raises(AssertionError, match=mutant.effect):
        for seed in range(SEEDS_MAX):
            UpgradeScenario(seed, 0.0).run()
