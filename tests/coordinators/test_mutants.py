"""Random runs detect every mutant of the group state machines."""

from __future__ import annotations

import pytest

from streambus_broker.errors import RefusedError
from tests.cluster.mutant_injection import injected
from tests.coordinators.test_claims import (
    test_losing_one_partition_does_not_affect_other_commits,
    test_offsets_expire_by_the_time_without_members,
)
from tests.coordinators.test_groups import random_run
from tests.coordinators.worker_restarts import WorkerRestarts
from tests.support.seeded_bugs import Mutant

RUNS_MAX = 150
LIVES_MAX = 5
MUTANTS = [
    Mutant(
        "assigned-before-given-back",
        "coordinators.group.membership",
        "_keep_or_revoke",
        "if deadline_s is None or deadline_s > now_s:",
        "if deadline_s is None:",
        "a partition goes to its new owner while the old one reads it",
    ),
    Mutant(
        "epoch-of-owner-not-raised",
        "coordinators.group.membership",
        "rebalance",
        "claim.assign_to(recipient, epoch)",
        "claim.assign_to(recipient, claim.epoch)",
        "a member that lost a partition and got it back commits what it read before",
    ),
    Mutant(
        "silent-member-stays",
        "coordinators.group.membership",
        "expired_members",
        "expires_at(named=member.name is not None) <= now_s",
        "expires_at(named=member.name is not None) <= 0",
        "a dead member keeps its partitions",
    ),
    Mutant(
        "late-heartbeat-revives",
        "coordinators.group.membership",
        "heartbeat",
        "known is None and (not request.joining)",
        "False",
        "a heartbeat from before the exclusion brings a member back",
    ),
    Mutant(
        "former-owner-commits",
        "coordinators.shard",
        "Group._apply_claim",
        "self.by_epoch.pop(before.epoch, None)",
        "self.by_epoch.get(before.epoch, None)",
        "a commit counts although the partition was lost in between",
    ),
    Mutant(
        "offsets-outlive-topic",
        "coordinators.group.membership",
        "deleted_partitions",
        "if not known and partition_id < catalogue.next_partition_id:",
        "if False:",
        "a new topic of the same name begins where the old one was",
    ),
    Mutant(
        "refresh-drops-an-entry",
        "coordinators.shard",
        "Shard.first_live_offset",
        "return self.next_offset if oldest is None else oldest // _SIZE_LIMIT",
        "return self.next_offset if oldest is None else oldest // _SIZE_LIMIT + 1",
        "what did not change for long is gone after a refresh",
    ),
    Mutant(
        "reads-on-without-claim",
        "streambus_client._consumer.membership",
        "Membership.may_read",
        "return now < self._session_deadline",
        "return True",
        "a member that is cut off goes on handing out records",
    ),
]
OF_RECORDS = [
    Mutant(
        "record-in-hand-is-done",
        "streambus_client._group.core",
        "GroupCore._mark_in_progress",
        "claim.progress.deliver(offsets)",
        "claim.progress.deliver(offsets); claim.progress.mark_done(start, stop)",
        "the commit includes the record that the program works on",
    ),
    Mutant(
        "commits-last-not-next",
        "streambus_client._consumer.progress",
        "Progress.committable",
        "Committable(self.done_to,",
        "Committable(max(self.done_to - 1, 0),",
        "the last record comes again after each restart",
    ),
    Mutant(
        "failure-is-no-offset",
        "streambus_client._group.core",
        "GroupCore.apply_assignment",
        "if claim.start_offset >= 0:",
        "if claim.start_offset > 1000:",
        "an offset that is not understood begins by policy",
    ),
]
OF_CLAIMS = [
    Mutant(
        "one-loss-refuses-all",
        "coordinators.group.offsets",
        "commit",
        "results.append(ClaimResult(ErrorCode.CLAIM_LOST, lost))",
        "raise unknown_member_error(group.name, member_id)",
        "a commit of five partitions fails because one of them is gone",
    ),
    Mutant(
        "expires-with-members",
        "coordinators.group.offsets",
        "expire",
        "group.members or group.classic or (value.emptied_ms == NOT_EMPTY)",
        "group.classic",
        "offsets expire by their age alone",
    ),
]


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_seeded_bug_is_found(mutant: Mutant) -> None:
    with injected(mutant), pytest.raises((AssertionError, KeyError)):
        for seed in range(RUNS_MAX):
            random_run(seed)


@pytest.mark.parametrize("mutant", OF_RECORDS, ids=lambda mutant: mutant.name)
def test_a_seeded_bug_that_repeats_or_loses_records_is_found(mutant: Mutant) -> None:
    with injected(mutant), pytest.raises(AssertionError, match="came, and"):
        for seed in range(LIVES_MAX):
            WorkerRestarts(seed).run()


@pytest.mark.parametrize("mutant", OF_CLAIMS, ids=lambda mutant: mutant.name)
def test_a_seeded_bug_of_offsets_is_found(mutant: Mutant) -> None:
    with injected(mutant), pytest.raises((AssertionError, RefusedError)):
        test_losing_one_partition_does_not_affect_other_commits()
        test_offsets_expire_by_the_time_without_members()
