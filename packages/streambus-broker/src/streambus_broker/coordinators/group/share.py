"""The coordinator's part of queues: it stores their state for the partition leaders. Pure.

Rules:
    1. A partition's state has one writer. Each load by a leader stores a new token, and a reset or
       a truncation clears it. Changes with another token are refused, so that the leader reloads.
    2. A token's changes are numbered. A repeat is confirmed, and a gap means that this log has lost
       entries, so that the leader must reload.
    3. Unfinished records that a reset skips count as expired.

Every function returns the entries to store, and leaves the state unchanged.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.config.features import Feature
from streambus_broker.coordinators.entries import (
    SHARE_TYPES,
    Entry,
    GroupValue,
    Kind,
    PageValue,
    QueueValue,
    group_key,
    page_key,
    queue_key,
)
from streambus_broker.coordinators.page_format import count_stored
from streambus_broker.errors import RefusedError
from streambus_protocol import SHARE_KIND, ErrorCode, QueuePage, QueueTotals, ReadQueueStateResponse

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_broker.coordinators.group.assignor import AssignablePartition
    from streambus_broker.coordinators.shard import Group, Shard
    from streambus_protocol import QueueOwner, QueueStateChange

_NAME_BYTES_MAX = 249
"""The key of every page repeats the name."""
_RESPONSE_BYTES = 512 * 1024
_RESPONSE_PAGES_MAX = 2_000


def check_level(level: int) -> None:
    """Refuse queues while an earlier release, which would drop their entries, may be running."""
    if level < (needed := Feature.QUEUES.level):
        raise RefusedError(
            ErrorCode.UNSUPPORTED_VERSION,
            f"queues require cluster level {needed}, but the cluster is at level {level}:"
            " run `streambus cluster upgrade --finalize` when every broker has the new release",
        )


def check_kind(group: Group | None, *, is_queue: bool) -> None:
    """Refuse to use an existing queue as a consumer group, or the reverse."""
    if group is not None and group.value is not None and group.is_queue != is_queue:
        raise _wrong_kind_error(group.name, is_queue=group.is_queue)


def _wrong_kind_error(name: str, *, is_queue: bool) -> RefusedError:
    kinds = "a queue, not a consumer group" if is_queue else "a consumer group, not a queue"
    return RefusedError(ErrorCode.WRONG_GROUP_KIND, f"group {name!r} is {kinds}; use another name")


def check_usable(shard: Shard, name: str, kind: str, level: int) -> None:
    """Check that a group is a queue, or can become one.

    Raises:
        RefusedError: It cannot.
    """
    check_level(level)
    if kind not in SHARE_TYPES or len(name.encode()) > _NAME_BYTES_MAX:
        detail = (
            f"a queue needs the kind queue or share, and a name of at most {_NAME_BYTES_MAX} bytes"
        )
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
    check_kind(shard.groups.get(name), is_queue=True)
    if name not in shard.groups and shard.transactions.unstable_partitions(name):
        raise _wrong_kind_error(name, is_queue=False)


def check_defined(group: Group, member_id: str, topics: Iterable[str]) -> None:
    """Refuse a subscription that would create a queue, or add a topic to it."""
    member = group.members.get(member_id)
    new = set(topics).difference(member.topics if member else ())
    if new:
        new -= {each.topic for each in group.queues.values()}
    if new or group.value is None:
        raise RefusedError(
            ErrorCode.UNKNOWN_GROUP,
            f"there is no queue {group.name!r} on {', '.join(sorted(new))}, and auto_create_queues"
            " is off; check the names, or run `streambus group create`",
        )


def create(
    group: Group, kind: str, partitions: Iterable[AssignablePartition], new_from: int, now_ms: int
) -> list[Entry]:
    """Create a queue, and add the partitions that it lacks."""
    value = GroupValue(SHARE_KIND, 0, now_ms, new_from, group_type=kind)
    created = [] if group.value else [Entry(group_key(group.name), value)]
    return created + add_partitions(group, partitions)


def add_partitions(group: Group, partitions: Iterable[AssignablePartition]) -> list[Entry]:
    """Add the partitions that a queue lacks; their leaders choose the start offsets."""
    return [
        Entry(queue_key(group.name, each.partition_id), QueueValue(each.topic, each.partition))
        for each in partitions
        if each.partition_id not in group.queues
    ]


def reset(
    group: Group, offsets: Iterable[tuple[int, str, int, int]], now_ms: int | None
) -> list[Entry]:
    """Replace the state of partitions by start offsets; a negative offset only deletes it.

    Skipped records expire at ``now_ms``. It is None if another cluster has finished them.
    """
    entries = []
    for partition_id, topic, partition, offset in offsets:
        entries.append(Entry(key := queue_key(group.name, partition_id), None))
        if offset >= 0:
            value = QueueValue(topic, partition, offset, offset)
            if now_ms is not None and (skipped := count_unfinished(group, partition_id, offset)):
                value = value._replace(totals=QueueTotals(0, 0, 0, skipped, 0), expired_ms=now_ms)
            entries.append(Entry(key, value))
    return entries


def count_unfinished(group: Group, partition_id: int, stop: int) -> int:
    """Count a partition's unfinished and unread offsets below ``stop``."""
    value = group.queues.get(partition_id)
    if value is None or value.cursor < 0:
        return 0
    pages, read_to = group.pages.get(partition_id, {}).get(Kind.PAGE, {}), min(stop, value.cursor)
    return stop - read_to + sum(count_stored(*each, read_to) for each in pages.items())


def take_over(group: Group, owner: QueueOwner) -> list[Entry]:
    """Make a leader the only writer of a partition's state.

    Raises:
        RefusedError: The queue does not read the partition, or it was deleted.
    """
    value = group.queues.get(owner.partition_id)
    if value is None or value.closed_ms:
        detail = f"queue {group.name!r} does not read {owner.topic}[{owner.partition}]"
        raise RefusedError(ErrorCode.UNKNOWN_PARTITION, detail)
    value = value._replace(token=owner.token, sequence=0, transaction_id=-1)
    return [Entry(queue_key(group.name, owner.partition_id), value)]


def read(group: Group, owner: QueueOwner, first_page: int) -> ReadQueueStateResponse:
    """Return a part of a partition's state to its writer.

    Raises:
        RefusedError: The owner is fenced.
    """
    value, parts = value_of(group, owner), group.pages.get(owner.partition_id, {})
    records, timers = parts.get(Kind.PAGE, {}), parts.get(Kind.TIMERS, {})
    numbers = sorted(filter(first_page.__le__, records))
    pages, size_bytes = [], 0
    for number in numbers[:_RESPONSE_PAGES_MAX]:
        pages.append(page := QueuePage(number, records[number], timers.get(number)))
        size_bytes += len(page.records) + len(page.timers or b"")
        if size_bytes >= _RESPONSE_BYTES:
            break
    assert group.value is not None
    is_new = 0 < group.value.new_from <= owner.partition_id
    has_more = len(pages) < len(numbers)
    return ReadQueueStateResponse(
        group.value.group_type, is_new, value.progress, tuple(pages), has_more, value.holders
    )


def write(group: Group, change: QueueStateChange) -> list[Entry]:
    """Store a leader's change.

    Raises:
        RefusedError: The leader has to reload the state.
    """
    value, partition_id = value_of(group, change.owner), change.owner.partition_id
    if change.sequence == value.sequence:
        return []
    if change.check_only or change.sequence != value.sequence + 1:
        raise _stale_error(change.owner)
    transaction_id = -1 if change.commit else change.transaction_id
    value = QueueValue._make(
        (*value[:2], *change.progress, value.token, change.sequence, transaction_id, change.holders)
    )
    entries = [Entry(queue_key(group.name, partition_id), value)]
    stored = group.pages.get(partition_id, {})
    for number, records, timers in change.pages:
        for kind, data in ((Kind.PAGE, records), (Kind.TIMERS, timers)):
            if data is not None and data != stored.get(kind, {}).get(number, b""):
                key = page_key(kind, group.name, partition_id, number)
                entries.append(Entry(key, PageValue(data) if data else None))
    return entries


def value_of(group: Group, owner: QueueOwner) -> QueueValue:
    """Return a partition's state, after checking its writer.

    Raises:
        RefusedError: The owner is fenced.
    """
    value = group.queues.get(owner.partition_id)
    if value is None or value.token != owner.token:
        raise _stale_error(owner)
    return value


def _stale_error(owner: QueueOwner) -> RefusedError:
    return RefusedError(
        ErrorCode.STALE_QUEUE_STATE,
        f"the state of queue {owner.group!r} in {owner.topic}[{owner.partition}] was reset, deleted"
        " or loaded by another leader",
    )
