"""Corrects offsets and transactions after partitions have lost committed records. Pure.

Rules:
    1. A group's offset goes back to the end of the surviving log, so that it skips no new record.
       The same applies to a late commit that names a leader epoch from before the loss.
       librdkafka may send such a commit after rejoining, and resumes from the committed offset
       without validating it.
    2. An open transaction that has written to a truncated partition is aborted.
    3. If the coordinator's own log has lost records, all its transactions are aborted, and all its
       transactional ids are fenced.
    4. Handled truncations are recorded in the coordination log. They cannot be inferred from the
       committed offsets, because the leader epoch in an offset commit is optional.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.truncations import first_lost_offset
from streambus_broker.coordinators.entries import ClaimValue, Entry, Key, Kind, RecoveryValue, State
from streambus_broker.coordinators.txn.state import abort
from streambus_broker.coordinators.txn.transactional_ids import fence_all

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_broker.controller.truncations import Truncations
    from streambus_broker.coordinators.entries import OffsetUpdate
    from streambus_broker.coordinators.shard import Shard
    from streambus_broker.coordinators.txn.state import Transactions


def unhandled_truncations(shard: Shard, known: Truncations) -> dict[int, int]:
    """Find the log truncations that this coordinator has not handled yet.

    Return the offset from which records were lost, by partition id.
    """
    handled = dict(shard.transactions.recovery.handled)
    ends = {each: first_lost_offset(known, each, handled.get(each, -1)) for each in known}
    return {partition_id: end for partition_id, end in ends.items() if end is not None}


def clamp_offsets(shard: Shard, ends: Mapping[int, int]) -> list[Entry]:
    """Move offsets and queue cursors that exceed a truncated log's end back to that end."""
    return [
        Entry(Key(kind, name, partition_id), moved)
        for name, group in shard.groups.items()
        for kind, values in ((Kind.CLAIM, group.claims), (Kind.QUEUE, group.queues))
        for partition_id, claim in values.items()
        if partition_id in ends and (moved := claim.clamp_to(ends[partition_id])) != claim
    ]


def clamp_commits(entries: list[Entry], known: Truncations) -> list[Entry]:
    """Cap committed offsets at the truncation point, if their leader epoch lost records."""
    return [_clamp_commit(each, known) for each in entries] if known else entries


def _clamp_commit(entry: Entry, known: Truncations) -> Entry:
    key, claim = entry
    if not isinstance(claim, ClaimValue) or claim.leader_epoch < 0:
        return entry
    end = first_lost_offset(known, int(key.part), claim.leader_epoch)
    return entry if end is None else Entry(key, claim.clamp_to(end))


def clamp_update(kept: OffsetUpdate, known: Truncations) -> OffsetUpdate:
    """Cap a Kafka client's offset at the truncation point, if its leader epoch lost records."""
    end = first_lost_offset(known, kept.partition_id, kept.leader_epoch)
    if kept.leader_epoch < 0 or end is None or kept.offset <= end:
        return kept
    return kept._replace(offset=end, leader_epoch=-1)


def abort_truncated(
    known: Transactions, ends: Mapping[int, int], own_id: int, now_ms: int
) -> list[list[Entry]]:
    """Abort the transactions that may have lost records to a log truncation.

    Each returned list of entries fits into one batch.
    """
    if own_id in ends:
        return [[each] for each in fence_all(known, now_ms)]
    return [
        abort(known, transaction_id, now_ms)
        for transaction_id in known.incomplete
        if (value := known.by_id[transaction_id]).state is State.OPEN
        and any(each.partition_id in ends for each in value.partitions)
    ]


def mark_handled(known: Truncations) -> Entry:
    """The entry that records all these truncations as handled."""
    epochs = tuple((partition_id, each[-1].leader_epoch) for partition_id, each in known.items())
    return Entry(Key(Kind.RECOVERY, "", ""), RecoveryValue(epochs))
