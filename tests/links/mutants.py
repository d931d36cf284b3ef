"""``hatch run mutants links``: each seeded bug has to fail the simulated story that it names."""

from __future__ import annotations

import argparse

import pytest

from streambus_client import ClientError
from tests.cluster.mutant_injection import injected
from tests.links import test_following, test_switching, test_whole_switch
from tests.support.seeded_bugs import Mutant

MUTANTS = (
    Mutant("gap", "links.continuity", "find_discontinuity", "offset < data.log_start_offset",
           "False", "a copy has a silent hole", "test_retention_follows_and_a_gap_stops_the_copy"),
    Mutant("tombstone", "links.continuity", "find_discontinuity", "data.forgetting_to >", "0 >",
           "a deleted key lives on", "test_a_missed_tombstone_stops_the_copy"),
    Mutant("young-copy", "links.continuity", "find_discontinuity", "cleaned_to or 0", "0",
           "an old table is never copied", "test_a_copy_is_compacted_like_its_source"),
    Mutant("marks", "links.fetcher", "LinkFetcher._append",
           "await self._follow_compaction(copy, data)", "pass",
           "a copy is never compacted", "test_a_copy_is_compacted_like_its_source"),
    Mutant("diverged", "links.source_handlers", "SourceHandlers._read", "_diverges(stored, end)",
           "False",
           "two histories mix", "test_an_unclean_election_in_the_source_stops_the_copy"),
    Mutant("aborted", "links.source_handlers", "SourceHandlers._read",
           "log.transactions.needs_filtering", "False",
           "aborted records count", "test_only_committed_transactions_are_copied"),
    Mutant("unsynced", "links.source_handlers", "SourceHandlers._read",
           "max(stored.durable, leading.high_watermark)", "stable",
           "a power cut sets the source back",
           "test_records_that_come_during_a_sync_wait_for_the_next"),
    Mutant("never-synced", "links.source_handlers", "SourceHandlers._sync",
           "stored.log.stable_offset >", "0 >",
           "the copy waits for another's sync", "test_the_source_syncs_what_it_hands_out"),
    Mutant("group-ahead", "links.offsets", "clamp_offset", "min(offset.offset, end)",
           "offset.offset", "a group skips records", "test_a_group_is_never_ahead_of_the_copy"),
    Mutant("members", "links.offsets", "has_members", "bool(group.members)", "False",
           "members lose their place", "test_a_reversal_waits_for_groups_that_read_the_tail"),
    Mutant("open-source", "links.reconciler", "Reconciliation._is_drained",
           "await fence_source_topics(node, client, writable)", "return True",
           "both sites take records", "test_repeated_failover_and_failback_loses_nothing"),
    Mutant("not-drained", "links.reconciler", "Reconciliation._is_drained", "end.closed and",
           "True or",
           "the last records stay behind", "test_a_promotion_waits_for_open_transactions"),
    Mutant("wrong-side", "links.planner", "_conflict", "former.generation > source.generation",
           "former.generation == 1", "the newer side is cut",
           "test_repeated_failover_and_failback_loses_nothing"),
    Mutant("tail-unsynced", "partitions.truncated_records", "TruncatedRecords.save",
           "await node.run_in_thread(file.sync)", "pass", "a power cut takes the cut records",
           "test_a_reversal_brings_compacted_records_back"),
    Mutant("cut-again", "partitions.replica_log", "ReplicaLog.rewind", "first_epoch - 1",
           "2**30", "a restart truncates new records",
           "test_repeated_failover_and_failback_loses_nothing"),
    Mutant("split", "links.truncation", "Truncator._truncation_offset", "offset = boundary.offset",
           "pass", "a transaction never ends", "test_a_reversal_splits_no_transaction"),
    Mutant("superseded", "links.truncation", "Truncator._truncation_offset", "compacted or ", "",
           "a key is missing", "test_a_reversal_brings_compacted_records_back"),
    Mutant("dry-run-closes", "links.dry_run", "_check_promotion", "validate_only=True",
           "validate_only=False", "a dry run stops the producers", "test_dry_runs_change_nothing"),
    Mutant("closes-early", "links.reconciler", "Reconciliation._is_drained",
           "await self._copy_offsets(client, listing, survey)", "pass",
           "neither site takes records", "test_source_stays_open_while_a_queue_cannot_move"),
    Mutant("stranded", "links.former_source", "describe_tail", "end >", "end - 1 >",
           "a record stays behind unnoticed", "test_stranded_records_are_named_until_the_reversal"),
    Mutant("forgets-stranded", "links.former_source", "FormerSource._set_unreachable",
           "self._is_reachable = False", "self.stranded = {}",
           "an outage hides the loss", "test_stranded_records_are_named_until_the_reversal"),
)  # fmt: skip


def is_caught(mutant: Mutant) -> bool:
    story = (vars(test_following) | vars(test_switching) | vars(test_whole_switch))[
        str(mutant.test)
    ]
    with injected(mutant):
        try:
            story()
        except AssertionError, ClientError, pytest.fail.Exception:
            return True
    return False


def main(arguments: list[str]) -> int:
    argparse.ArgumentParser(prog="mutants links", description=__doc__).parse_args(arguments)
    survivors = [f"{each.name} ({each.effect})" for each in MUTANTS if not is_caught(each)]
    print(f"{len(MUTANTS)} seeded bugs; survived: {', '.join(survivors) or 'none'}")
    return 8 if survivors else 0
