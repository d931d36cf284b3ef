"""Committed offsets: commits by partition owners, resets by operators, and expiry.

Rules:
    1. Only the owner of a partition commits its offset, and only with the epoch of its current
       assignment.
    2. The commits of an assignment are numbered, so a late commit changes nothing. Clients before
       0.9 send no number; their offset moves back only on an explicit rewind.
    3. The retention period of offsets starts when the group's last member leaves, not when the
       offsets were committed. An expired offset stays marked as expired, so that no consumer
       silently rereads everything.

Every function returns the entries to store, and leaves the state unchanged.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING

from streambus_broker.coordinators.entries import (
    NO_MEMBER,
    NOT_EMPTY,
    OFFSETS_ONLY,
    ClaimValue,
    ClassicValue,
    Entry,
    GroupValue,
    Key,
    Kind,
    classic_key,
    group_key,
    queue_key,
)
from streambus_broker.coordinators.group import share
from streambus_broker.errors import RefusedError
from streambus_protocol import OFFSET_EXPIRED, ClaimOffset, ClaimResult, ErrorCode, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from streambus_broker.coordinators.entries import OffsetUpdate
    from streambus_broker.coordinators.shard import Group

PARTITION_RANGES = 1000
"""The number of finished ranges that every partition may have beyond its offset."""
SHARED_RANGES_MAX = 50_000
"""The limit on the ranges of all partitions of a group that exceed `PARTITION_RANGES`.

A rebalance stores the ranges of all moved partitions in one batch.
"""
_UNNUMBERED_RANGES_MAX = 500
"""Clients before 0.9 omit any further ranges."""
LAST_USE_INTERVAL_MS = 60_000
"""How often a group's last-use time is stored while Kafka clients commit unchanged offsets."""
DELETE_AFTER_RETENTIONS = 12
"""A group with expired offsets is deleted after this many retention periods."""
_STORED = ClaimResult(ErrorCode.NONE, None)
_SUPERSEDED = ClaimResult(ErrorCode.CLAIM_LOST, "a later commit of this member is already stored")
_new_tuple = tuple.__new__  # bypasses the NamedTuple constructor's extra call
_progress = attrgetter("offset", "leader_epoch", "finished", "metadata", "sequence")


class CommitResult(NamedTuple):
    """The log entries of an offset commit, and the result for each partition."""

    entries: list[Entry]
    results: list[ClaimResult]


def commit(
    group: Group,
    member_id: str,
    offsets: Sequence[ClaimOffset],
    now_ms: int,
    end_of: Callable[[ClaimValue, int], int | None] = lambda _claim, _leader_epoch: None,
) -> CommitResult:
    """Validate an offset commit for each partition; one refusal does not affect the others.

    Args:
        group: The group.
        member_id: The committing member.
        offsets: The offset to commit for each claim (a partition assigned to the member).
        now_ms: The current time.
        end_of: Returns the end offset of a claim's partition, as of a leader epoch; None for
            unknown.

    Raises:
        RefusedError: The sender is not a member of the group.
    """
    if member_id not in group.members:
        raise unknown_member_error(group.name, member_id)
    entries, results = [], []
    room: int | None = None  # for shared ranges; counted on first use
    for offset in offsets:
        owned = group.claim_of(member_id, offset.epoch)
        if owned is None:
            lost = "the partition was reassigned to another member; the offset was not committed"
            results.append(ClaimResult(ErrorCode.CLAIM_LOST, lost))
            continue
        partition_id, claim = owned
        if 0 < offset.sequence < claim.sequence:
            results.append(_SUPERSEDED)
            continue
        problem = _problem(offset, end_of(claim, offset.leader_epoch))
        finished = offset.finished if offset.sequence else _with_omitted(offset, claim)
        if problem is None and len(finished) > max(PARTITION_RANGES, len(claim.finished)):
            if room is None:
                room = SHARED_RANGES_MAX - sum(map(_shared_ranges, group.claims.values()))
            if (growth := len(finished) - _shared_ranges(claim)) > room:
                problem = (
                    f"{len(finished)} finished ranges exceed the group's limit of"
                    f" {SHARED_RANGES_MAX}: finish earlier records first, or poll fewer at a time"
                )
            else:
                room -= growth
        if problem is not None:
            results.append(ClaimResult(ErrorCode.INVALID_REQUEST, problem))
            continue
        moved = claim._replace(
            offset=offset.offset,
            leader_epoch=offset.leader_epoch,
            finished=finished,
            committed_ms=now_ms,
            metadata="",
            retention_ms=-1,
            sequence=max(offset.sequence, claim.sequence),
        )
        if offset.sequence:
            is_stale = offset.sequence <= claim.sequence
        else:
            is_stale = offset.offset < claim.offset and not offset.rewinds
        if not is_stale and _progress(moved) != _progress(claim):
            entries.append(Entry(Key(Kind.CLAIM, group.name, partition_id), moved))
        results.append(_STORED)
    return CommitResult(entries, results)


def _shared_ranges(claim: ClaimValue) -> int:
    return len(claim.finished) if len(claim.finished) > PARTITION_RANGES else 0


def _with_omitted(offset: ClaimOffset, claim: ClaimValue) -> tuple[tuple[int, int], ...]:
    """The ranges of an unnumbered commit, and the stored ranges that did not fit into it."""
    if len(offset.finished) != _UNNUMBERED_RANGES_MAX or offset.rewinds:
        return offset.finished
    omitted = (each for each in claim.finished if each[0] > offset.finished[-1].stop)
    return (*offset.finished, *omitted)


def partitions_of(entries: Sequence[Entry]) -> list[int]:
    """Return the ids of the partitions whose owner or offset these entries change."""
    return [part for (_, _, part), _ in entries if isinstance(part, int)]


def _problem(offset: ClaimOffset, end: int | None) -> str | None:
    if offset.offset < 0:
        return f"offset {offset.offset} is below 0"
    last = max(offset.offset, offset.finished[-1].stop if offset.finished else 0)
    if end is not None and last > end:
        return f"offset {last} is beyond the end of the log, which is at {end}"
    if offset.sequence < 0:
        return f"sequence number {offset.sequence} is below 0"
    previous_end = offset.offset
    for start, stop in offset.finished:
        if not previous_end < start < stop:
            return f"finished range {start} to {stop} is empty, or not after offset {previous_end}"
        previous_end = stop
    return None


class OffsetReset(NamedTuple):
    """An operator's offset reset for one partition; ``offset`` may be ``NO_OFFSET``."""

    partition_id: int
    topic: str
    partition: int
    offset: int


def reset(
    group: Group | None, name: str, offsets: Sequence[OffsetReset], now_ms: int
) -> list[Entry]:
    """Set a group's offsets; create the group if it does not exist.

    Raises:
        RefusedError: The group has members.
    """
    if group is not None and group.members:
        raise _not_empty_error(group)
    if group is not None and group.is_queue:
        return share.reset(group, offsets, now_ms)
    value = None if group is None else group.value
    value = value or GroupValue("consumer", 0, now_ms, group_type=OFFSETS_ONLY)
    epoch, entries = value.epoch, []
    kind = Kind.CLAIM.value
    for partition_id, topic, partition, offset in offsets:
        epoch += 1
        claim = _new_tuple(
            ClaimValue, (topic, partition, NO_MEMBER, epoch, offset, -1, (), now_ms, "", -1, 0)
        )
        entries.append(_new_tuple(Entry, (_new_tuple(Key, (kind, name, partition_id)), claim)))
    return [Entry(group_key(name), value._replace(epoch=epoch)), *entries]


def store_offsets(
    group: Group | None,
    name: str,
    offsets: Sequence[OffsetUpdate],
    now_ms: int,
    retention_ms: int = -1,
) -> list[Entry]:
    """Store offsets for clients whose partitions this coordinator does not assign.

    Partition ownership does not change. A commit restarts the offset retention period of an empty
    group. If the commit changes no offset, the new start time is stored at most once per
    `LAST_USE_INTERVAL_MS`. A ``retention_ms`` of 0 or more replaces that period, and starts now.
    """
    share.check_kind(group, is_queue=False)
    known = None if group is None else group.value
    value = known or GroupValue("consumer", 0, now_ms, group_type=OFFSETS_ONLY)
    epoch, entries = value.epoch, []
    claims, kind = {} if group is None else group.claims, Kind.CLAIM.value
    for partition_id, topic, partition, offset, leader_epoch, metadata in offsets:
        before = claims.get(partition_id)
        if before is None:
            epoch += 1
            ownership = (topic, partition, NO_MEMBER, epoch)
        elif (before.offset, before.leader_epoch, before.metadata) == (
            offset,
            leader_epoch,
            metadata,
        ) and retention_ms == before.retention_ms == -1:
            continue
        else:
            ownership = before[:4]
        sequence = 0 if before is None else before.sequence
        claim = _new_tuple(
            ClaimValue,
            (*ownership, offset, leader_epoch, (), now_ms, metadata, retention_ms, sequence),
        )
        entries.append(_new_tuple(Entry, (_new_tuple(Key, (kind, name, partition_id)), claim)))
    has_members = group is not None and bool(group.members)
    if (
        not entries
        and known is not None
        and (has_members or now_ms - known.emptied_ms < LAST_USE_INTERVAL_MS)
    ):
        return []
    value = value._replace(epoch=epoch, emptied_ms=NOT_EMPTY if has_members else now_ms)
    return [Entry(group_key(name), value), *entries]


def mark_started(entries: list[Entry], next_partition_id: int) -> list[Entry]:
    """Make a group start with its first offsets, so that it skips nothing in later partitions."""
    if entries and isinstance(value := entries[0].value, GroupValue) and not value.new_from:
        return [Entry(entries[0].key, value._replace(new_from=next_partition_id)), *entries[1:]]
    return entries


def mark_transactional(group: Group | None, name: str, entries: Sequence[Entry]) -> list[Entry]:
    """Add an entry that records that the group commits offsets in transactions.

    Cluster links delay copying the offsets of such groups.
    """
    key = group_key(name)
    value = dict(entries).get(key, group and group.value)
    if not isinstance(value, GroupValue) or value.transactional:
        return list(entries)
    return [*entries, Entry(key, value._replace(transactional=True))]


def store_generation(
    group: Group | None,
    name: str,
    kind: str,
    last: ClassicValue | None,
    now_ms: int,
    generation: int = 0,
) -> list[Entry]:
    """Store the latest generation of a classic group (client-side assignment).

    ``last`` is None if the group is empty. The retention period of the group's offsets starts when
    the last member leaves.
    """
    share.check_kind(group, is_queue=False)
    known = None if group is None else group.value
    value = known or GroupValue(kind, 0, now_ms)
    generation = max(generation, value.generation)
    value = value._replace(kind=kind, emptied_ms=now_ms, group_type="", generation=generation)
    return [Entry(group_key(name), value), Entry(classic_key(name), last)]


def drop(name: str, partition_ids: Iterable[int]) -> list[Entry]:
    """Delete a group's offsets and ownership records for these partitions."""
    kind = Kind.CLAIM.value
    return [
        _new_tuple(Entry, (_new_tuple(Key, (kind, name, each)), None)) for each in partition_ids
    ]


def delete(group: Group) -> list[Entry]:
    """Delete a group and its offsets.

    Raises:
        RefusedError: The group has members.
    """
    if group.members:
        raise _not_empty_error(group)
    return [
        *drop(group.name, group.claims),
        *(Entry(queue_key(group.name, each), None) for each in group.queues),
        *([Entry(classic_key(group.name), None)] if group.classic else []),
        Entry(group_key(group.name), None),
    ]


def expire(group: Group, retention_ms: int, now_ms: int) -> list[Entry]:
    """Expire the offsets of a group that has long been empty, and later the group itself."""
    if group.queues:  # in an existing topic, records would be lost or repeated
        return [
            Entry(queue_key(group.name, partition_id), None)
            for partition_id, each in group.queues.items()
            if 0 < each.closed_ms <= now_ms - retention_ms
        ]
    value = group.value
    if value is None or group.members or group.classic or value.emptied_ms == NOT_EMPTY:
        return []
    empty_ms = now_ms - value.emptied_ms
    is_old = empty_ms >= retention_ms
    expired = {
        partition_id: claim
        for partition_id, claim in group.claims.items()
        if (is_old if claim.retention_ms < 0 else now_ms - claim.committed_ms >= claim.retention_ms)
    }
    is_abandoned = empty_ms >= DELETE_AFTER_RETENTIONS * retention_ms if group.claims else is_old
    if is_abandoned and len(expired) == len(group.claims):
        return delete(group)
    return [
        Entry(
            Key(Kind.CLAIM, group.name, partition_id),
            claim._replace(offset=OFFSET_EXPIRED, leader_epoch=-1, finished=()),
        )
        for partition_id, claim in expired.items()
        if claim.offset >= 0
    ]


def unknown_member_error(group: str, member_id: str) -> RefusedError:
    """The error for a sender that is not, or is no longer, a member."""
    return RefusedError(
        ErrorCode.UNKNOWN_MEMBER,
        f"{member_id} is not a member of group {group!r}: its session expired, or it left;"
        " it must rejoin",
    )


def _not_empty_error(group: Group) -> RefusedError:
    named = sorted(each.name for each in group.members.values() if each.name is not None)
    kept = f"; static member {named[0]!r} is kept for 10 seconds after it stops" if named else ""
    hosts = sorted({f"{each.client_id} at {each.host}" for each in group.members.values()})
    examples = ", ".join(hosts[:3]) + ", …" * (len(hosts) > 3)
    return RefusedError(
        ErrorCode.GROUP_NOT_EMPTY,
        f"group {group.name!r} has {len(group.members)} member(s) ({examples}):"
        f" stop them first{kept}",
    )
