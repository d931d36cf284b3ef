"""A slice of the week of churn, with days of an hour."""

import pytest

from tests.churn.growth import DAYS_MIN, find_growth
from tests.churn.scenario import MEASURED, Churn, ChurnScenario

SLICE = Churn(days=DAYS_MIN, day_s=3600, keep_s=3600, rounds=4, restarts=1, producers=2)
LIMITED = {
    "LeaderEpochs.epochs",  # `EXPIRED_EPOCHS_MAX`
    "LeaderEpochs.starts",
    "MarkerIndex._bounds",  # `SPANS_MAX`
    "MarkerIndex._counts",
    "OpenFiles._queue",  # twice the live tables
    "ProposalRouter._seen",  # `DEDUP_WINDOW`
    "ReusableIds._assigned_s",  # `REUSE_AFTER_IDS`
    "_Tail.next_offsets",  # `tail_cache_bytes`
    "_Tail.values",
    "streambus_storage._manifest.extents._shared_offsets",  # an LRU cache
}
"""Containers whose limits a slice is too short to reach."""


def test_only_a_planted_leak_grows(caplog):
    caplog.set_level("ERROR", "streambus_client")  # pytest would keep each warning in memory

    def leak(scenario):
        jobs = scenario.cluster.machines[MEASURED].broker.jobs
        vars(jobs).setdefault("leaked", []).extend(range(SLICE.rounds))

    scenario = ChurnScenario(1, SLICE, leak)
    days = scenario.run()
    assert scenario.work["restarts"] == SLICE.days
    assert scenario.work["jobs"] >= SLICE.days * SLICE.rounds
    growing = find_growth(days, SLICE.rounds)
    assert {name for kind, name in growing if kind == "items"} - LIMITED == {"Jobs.leaked"}


@pytest.mark.parametrize(
    ("sizes", "grows"), [([1, 2, 3, 4, 5, 6, 7], True), ([1, 3, 1, 2, 3, 4, 5], False)]
)
def test_growth_of_a_total_is_told_from_a_cycle(sizes, grows):
    days = [{("total", "disk bytes"): size} for size in sizes]
    assert bool(find_growth(days, rounds=4)) == grows
