"""Random runs detect every mutant of the transaction state machines."""

from __future__ import annotations

import pytest

from tests.cluster.mutant_injection import injected
from tests.support.seeded_bugs import Mutant
from tests.transactions.test_interleavings import random_run

RUNS_MAX = 400
MUTANTS = [
    Mutant(
        "appends-unannounced",
        "partitions.announced",
        "AddedTransactions.is_added",
        "return self._added.get(transaction_id) == epoch",
        "return True",
        "a partition takes a batch that no coordinator knows of",
    ),
    Mutant(
        "announced-is-enough",
        "partitions.announced",
        "AddedTransactions.record_response",
        "in_time = number in waiting",
        "in_time = True",
        "a batch is appended although a marker came in between",
    ),
    Mutant(
        "outcome-forgotten",
        "coordinators.txn.state",
        "end",
        "if value.state is State.OPEN:",
        "if True:",
        "who asks again for the outcome begins a new decision",
    ),
    Mutant(
        "marker-forgotten",
        "coordinators.txn.state",
        "markers_written",
        "if each.partition_id not in partition_ids",
        "if False",
        "one of the partitions gets no marker",
    ),
    Mutant(
        "stable-off-by-one",
        "log.transactions",
        "PartitionTransactions.stable_offset",
        "return min(high_watermark, first_open,",
        "return min(high_watermark, first_open + 1,",
        "the first record of an open transaction is readable",
    ),
    Mutant(
        "aborted-forgotten",
        "log.transactions",
        "PartitionTransactions.record_marker",
        "if not is_committed(marker):",
        "if False:",
        "aborted records are readable",
    ),
]


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_seeded_bug_is_found(mutant: Mutant) -> None:
    with injected(mutant), pytest.raises(AssertionError):
        for seed in range(RUNS_MAX):
            random_run(seed)
