"""Partition reassignment, as pure functions over the partition's record.

During a reassignment, the replica list contains the new replicas followed by the old replicas. The
new replicas copy in the background, and join the in-sync set when they have caught up. Once all new
replicas are in sync, the old replicas are removed together. If the leader is removed, a new leader
is elected. Until then an operator can cancel the move, which drops the new replicas.

No step leaves fewer than min_insync_replicas in the in-sync set: committed records would be on too
few disks. A reassignment completes only when enough of the remaining replicas are in sync. An
operator's request is rejected if it would leave too few in-sync replicas, or if it removes live
replicas and leaves too few alive. Liveness is checked separately because a dead replica may still
be in the in-sync set.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller import election
from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from collections.abc import Collection

    from streambus_broker.controller.election import Electable
    from streambus_broker.controller.records import PartitionRecord

    Overrides = dict[str, int | bool | str]


def check_target(target: tuple[int, ...], brokers: Collection[int]) -> None:
    """Validate a target assignment.

    Raises:
        RefusedError: The target is empty, names a broker twice, or names an unknown broker.
    """
    if not target or len(set(target)) != len(target):
        raise RefusedError(
            ErrorCode.INVALID_REPLICATION_FACTOR,
            f"invalid replicas {list(target)}: name at least one broker, and none twice",
        )
    unknown = [each for each in target if each not in brokers]
    if unknown:
        raise RefusedError(
            ErrorCode.UNKNOWN_BROKER,
            f"brokers {unknown} are not in this cluster; it has {sorted(brokers)}",
        )


def begin(
    record: PartitionRecord,
    target: tuple[int, ...],
    electable: Electable,
    overrides: Overrides,
) -> PartitionRecord:
    """Start reassigning a partition to ``target``, replacing any reassignment in progress.

    Raises:
        RefusedError: The move would leave too few in-sync replicas, or too few live replicas.
    """
    old = original_replicas(record)
    adding = tuple(each for each in target if each not in old)
    removing = tuple(each for each in old if each not in target)
    moved = record._replace(
        replicas=(*target, *removing),
        adding=adding,
        removing=removing,
        partition_epoch=record.partition_epoch + 1,
    )
    moved = election.with_in_sync(moved, record.in_sync)
    _check_min_isr(record, moved, overrides)
    moved = finish(election.ensure_leader(moved, electable), electable, overrides)
    live = electable.live
    _check_min_isr(_with_live_isr(record, live), _with_live_isr(moved, live), overrides)
    return moved


def cancel(record: PartitionRecord, electable: Electable, overrides: Overrides) -> PartitionRecord:
    """Cancel a reassignment, and return to the original replicas.

    Raises:
        RefusedError: No reassignment is in progress, or too few original replicas are in sync.
    """
    if not record.adding and not record.removing:
        raise RefusedError(ErrorCode.NO_REASSIGNMENT, "no reassignment is in progress")
    reverted = record._replace(
        replicas=original_replicas(record),
        adding=(),
        removing=(),
        partition_epoch=record.partition_epoch + 1,
    )
    reverted = election.with_in_sync(reverted, record.in_sync)
    _check_min_isr(record, reverted, overrides)
    return election.ensure_leader(reverted, electable)


def finish(record: PartitionRecord, electable: Electable, overrides: Overrides) -> PartitionRecord:
    """Complete a reassignment if every added replica is in sync; else leave it alone."""
    if not (record.adding or record.removing) or not set(record.adding) <= set(record.in_sync):
        return record
    remaining = target_replicas(record)
    done = record._replace(
        replicas=remaining,
        adding=(),
        removing=(),
        partition_epoch=record.partition_epoch + 1,
    )
    done = election.with_in_sync(done, record.in_sync)
    if _isr_shortfall(record, done, overrides) or not done.in_sync:
        return record  # too few of the remaining replicas are in sync
    return election.ensure_leader(done, electable)


def _with_live_isr(record: PartitionRecord, live: Collection[int]) -> PartitionRecord:
    """Return the partition's record with dead replicas removed from the ISR."""
    return election.with_in_sync(record, [each for each in record.in_sync if each in live])


def _isr_shortfall(before: PartitionRecord, after: PartitionRecord, overrides: Overrides) -> int:
    """The number of additional in-sync replicas needed before a reassignment step is safe."""
    need = min(election.min_in_sync_of(after, overrides), len(before.in_sync))
    left = after.proven if len(after.in_sync) < len(before.in_sync) else after.in_sync
    return max(0, need - len(left))


def _check_min_isr(before: PartitionRecord, after: PartitionRecord, overrides: Overrides) -> None:
    if _isr_shortfall(before, after, overrides):
        raise RefusedError(
            ErrorCode.NOT_ENOUGH_REPLICAS,
            f"of replicas {list(after.replicas)} only {list(after.proven)} are in sync: wait until"
            " the others have caught up",
        )


def target_replicas(record: PartitionRecord) -> tuple[int, ...]:
    """The replicas that the partition will have when its reassignment completes."""
    return tuple(each for each in record.replicas if each not in record.removing)


def original_replicas(record: PartitionRecord) -> tuple[int, ...]:
    """The replicas that the partition had before its current reassignment began."""
    return tuple(each for each in record.replicas if each not in record.adding)
