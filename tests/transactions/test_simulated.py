"""A short slice of `simulate transactions`, and a bug of the shells that it finds."""

from __future__ import annotations

import pytest

from streambus_broker.coordinators import shard
from tests.cluster.mutant_injection import injected
from tests.support.history import CheckFailedError
from tests.support.seeded_bugs import Mutant
from tests.support.slices import full_only, sliced
from tests.transactions.scenario import CopyScenario

MUTANT = Mutant(
    "follower-reads-all",
    "requests.fetch",
    "FetchApi.read_partition",
    "committed = request.committed and log.transactions.needs_filtering",
    "committed = request.committed and log.leads and log.transactions.needs_filtering",
    "followers do not filter",
)


@pytest.fixture(autouse=True)
def _short_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have coordinators write live entries again soon."""
    monkeypatch.setattr(shard, "REFRESH_BYTES_MIN", 3000)


def test_each_record_is_copied_once_and_in_order() -> None:
    outcomes = [CopyScenario(seed, 5.0).run() for seed in range(sliced(ci=1, full=2))]
    assert sum(outcome.work["committed copies"] for outcome in outcomes) > 50
    assert sum(outcome.work["transfers"] for outcome in outcomes) > 10


@full_only
def test_a_seed_repeats_exactly() -> None:
    assert CopyScenario(5, 2.0).run() == CopyScenario(5, 2.0).run()


@pytest.mark.mutant_search
def test_a_seeded_bug_is_found() -> None:
    symptoms = r"copies differ|a reader got|two readers differ"
    with injected(MUTANT), pytest.raises(CheckFailedError, match=symptoms):
        for seed in range(5, 25):
            CopyScenario(seed).run()
