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
    old = settled(record)
    adding = tuple(each for each in target if each not in old)
    removing = tuple(each for each in old if each not in target)
    moved = record._replace(
        replicas=(*target, *removing),
        adding=adding,
        removing=removing,
        partition_epoch=record.partition_epoch + 1,
    )
    moved = election.with_in_sync(moved, record.in_sync)
    _check_left(record, moved, overrides)
    moved = finish(election.keep_led(moved, electable), electable, overrides)
    live = electable.live
    _check_left(_only(record, live), _only(moved, live), overrides)
    return moved


def cancel(record: PartitionRecord, electable: Electable, overrides: Overrides) -> PartitionRecord:
    """Cancel a reassignment, and return to the original replicas.

    Raises:
        RefusedError: No reassignment is in progress, or too few original replicas are in sync.
    """
    if not record.adding and not record.removing:
        raise RefusedError(ErrorCode.NO_REASSIGNMENT, "no reassignment is in progress")
    back = record._replace(
        replicas=settled(record),
        adding=(),
        removing=(),
        partition_epoch=record.partition_epoch + 1,
    )
    back = election.with_in_sync(back, record.in_sync)
    _check_left(record, back, overrides)
    return election.keep_led(back, electable)


def finish(record: PartitionRecord, electable: Electable, overrides: Overrides) -> PartitionRecord:
    """Complete a reassignment if every added replica is in sync; else leave it alone."""
    if not (record.adding or record.removing) or not set(record.adding) <= set(record.in_sync):
        return record
    stay = target_of(record)
    done = record._replace(
        replicas=stay,
        adding=(),
        removing=(),
        partition_epoch=record.partition_epoch + 1,
    )
    done = election.with_in_sync(done, record.in_sync)
    if _missing(record, done, overrides) or not done.in_sync:
        return record  # too few of the remaining replicas are in sync
    return election.keep_led(done, electable)


def _only(record: PartitionRecord, live: Collection[int]) -> PartitionRecord:
    """Return the partition's record with dead replicas removed from the ISR."""
    return election.with_in_sync(record, [each for each in record.in_sync if each in live])


def _missing(before: PartitionRecord, after: PartitionRecord, overrides: Overrides) -> int:
    """The number of additional in-sync replicas needed before a reassignment step is safe."""
    need = min(election.min_in_sync_of(after, overrides), len(before.in_sync))
    left = after.proven if len(after.in_sync) < len(before.in_sync) else after.in_sync
    return max(0, need - len(left))


def _check_left(before: PartitionRecord, after: PartitionRecord, overrides: Overrides) -> None:
    if _missing(before, after, overrides):
        raise RefusedError(
            ErrorCode.NOT_ENOUGH_REPLICAS,
            f"of replicas {list(after.replicas)} only {list(after.proven)} are in sync: wait until"
            " the others have caught up",
        )


def target_of(record: PartitionRecord) -> tuple[int, ...]:
    """The replicas that the partition will have when its reassignment completes."""
    return tuple(each for each in record.replicas if each not in record.removing)


def settled(record: PartitionRecord) -> tuple[int, ...]:
    """The replicas that the partition had before its current reassignment began."""
    return tuple(each for each in record.replicas if each not in record.adding)
