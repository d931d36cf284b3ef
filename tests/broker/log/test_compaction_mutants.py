"""Runs with lagging, crashing and cleaning replicas detect every log compaction mutant."""

from __future__ import annotations

import pytest

from streambus_broker.log.producers import SequenceError
from tests.broker.log import test_compaction
from tests.cluster.mutant_injection import injected
from tests.support.seeded_bugs import Mutant

SEEDS_MAX = 300
MUTANTS = [
    Mutant(
        "keeps-the-first",
        "log.compaction_filter",
        "mask_superseded",
        "newest is None or newest <= offset",
        "newest is None or newest > offset",
        "the oldest record of a key stays",
    ),
    Mutant(
        "deletion-goes-early",
        "log.cleaner",
        "clean",
        "log.compaction.committed_mark(log.high_watermark).forget_to",
        "log.compaction.committed_mark(log.high_watermark).clean_to",
        "a deletion goes with the first run",
    ),
    Mutant(
        "away-and-back",
        "log.compaction",
        "TombstoneGuard.may_resume",
        "return removed_to <= max(end, self._clean_to.get(follower, 0))",
        "return True",
        "a replica that was away for long goes on, with deleted keys",
    ),
    Mutant(
        "numbers-cleaned-away",
        "log.producer_snapshots",
        "apply_compaction_mark",
        "log.producers.load(producers)",
        "pass",
        "a producer is refused after a run",
    ),
    Mutant(
        "numbers-not-replicated",
        "partitions.replica_log",
        "ReplicaLog.add_compaction_mark",
        "self.producers.load_before(mark.producers)",
        "pass",
        "a rebuilt replica refuses a producer",
    ),
    Mutant(
        "numbers-not-replayed",
        "log.producer_snapshots",
        "replay_producer_state",
        "log.producers.load_before(mark.producers)",
        "pass",
        "a producer is refused after a truncation",
    ),
    Mutant(
        "aborted-supersedes",
        "log.cleaner",
        "_is_aborted",
        "return bool(header.flags & TRANSACTIONAL)",
        "return False and bool(header.flags & TRANSACTIONAL)",
        "an aborted record removes a committed one",
    ),
    Mutant(
        "cleans-unstable",
        "log.store",
        "LogStore.dirty_range",
        "stop, position = (stable_offset, log.end_position)",
        "stop, position = (log.high_watermark, log.end_position)",
        "records above the stable offset supersede older ones",
    ),
    Mutant(
        "flag-outlives-marker",
        "log.cleaner",
        "_CleanerPass._clean_batch",
        "if kept is None and (not header.flags & TRANSACTIONAL):",
        "if kept is None:",
        "committed records without a marker stop every new replica's readers",
    ),
]


@pytest.mark.mutant_search
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_seeded_bug_is_found(mutant: Mutant) -> None:
    with injected(mutant), pytest.raises((AssertionError, SequenceError)):
        for seed in range(SEEDS_MAX):
            test_compaction.test_replicas_that_clean_at_different_times_end_up_equal(seed)
