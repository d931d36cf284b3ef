"""A short slice of `simulate cluster --combined`, and a seeded bug for each of its checks."""

import time
from collections import Counter

import pytest

from tests.cluster import combined, invariants_health
from tests.cluster.combined import CombinedScenario
from tests.cluster.mutant_injection import changed_functions
from tests.cluster.mutants_combined import FREQUENT, RARE, first_failure


def test_every_run_variant_passes():
    work = sum((CombinedScenario(seed).run().work for seed in (0, 2, 3, 7)), Counter())
    assert work["transactions committed"] >= 4
    assert work["compactions"]
    assert work["faults held"] == 2


def test_a_seed_repeats_exactly(monkeypatch):
    first, clock = CombinedScenario(4, 1.0).run(), time.monotonic
    with monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", lambda: 1000 * clock())  # as on a much slower machine
        assert CombinedScenario(4, 1.0).run() == first


@pytest.mark.mutant_search
@pytest.mark.parametrize("message", FREQUENT, ids=lambda message: FREQUENT[message].name)
def test_a_seeded_bug_fails_its_check(message, monkeypatch):
    monkeypatch.setattr(invariants_health, "LONG_S", 5.0)
    monkeypatch.setattr(combined, "SETTLE_S", 4.0)
    first = 3 if message == "health says" else 0  # these seeds hold their faults
    assert first_failure(FREQUENT[message], message, range(first, 400, 8)) is not None


def test_the_bugs_can_be_injected():
    assert all(map(changed_functions, (FREQUENT | RARE).values()))
