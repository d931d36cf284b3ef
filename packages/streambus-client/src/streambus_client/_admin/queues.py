"""Operations that describe and redrive queues."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import TYPE_CHECKING

from streambus_client._admin.groups import members_of
from streambus_client._admin.queue_leaders import fetch_statuses, partitions_of, request_leaders
from streambus_client._arguments import validate_bool
from streambus_client._group.description import fetch_description
from streambus_client.errors import error_for
from streambus_protocol import SHARE_KIND, ErrorCode, RedriveQueueRequest

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_client._admin.groups import MemberInfo
    from streambus_client._network.operations import Operation, Session
    from streambus_protocol import GroupDescription, QueuePartitionStatus


@dataclass(frozen=True, slots=True)
class QueueCounts:
    """A queue's records by present state, and by outcome since its last reset.

    Attributes:
        available: ready for delivery, or not yet read by the queue.
        acquired: locked by a member.
        waiting: delayed, or in backoff.
        blocked: behind an unfinished record of the same key, or behind an open transaction.
        failed: not to be retried, with a dead letter that is not written yet.
        dead: dead-lettered or given up, and still available for a redrive.
        accepted: the total that members finished.
        dead_lettered: the total that was copied to the dead letter topic.
        given_up: the total that failed without a dead letter topic.
        expired: the total that retention, compaction, a purge or a reset removed while unfinished.
        redriven: the total that redrives made available again.
    """

    available: int
    acquired: int
    waiting: int
    blocked: int
    failed: int
    dead: int
    accepted: int
    dead_lettered: int
    given_up: int
    expired: int
    redriven: int

    @property
    def unfinished(self) -> int:
        """The number of records that have no outcome yet."""
        return self.available + self.acquired + self.waiting + self.blocked + self.failed


@dataclass(frozen=True, slots=True)
class QueuePartitionInfo(QueueCounts):
    """The state of a queue in one partition, with the attributes of ``QueueCounts``.

    Attributes:
        topic: the partition's topic.
        partition: its number.
        offset: the first unfinished offset.
        latest: the offset after the partition's last record.
        oldest_age_ms: the age of the first unfinished record, even a delayed one; None for none.
        limit: the limit that stops new deliveries: ``locks``, ``waiting``, ``blocked``, ``failed``
            or None. It is ``remote`` while some jobs wait for tiered storage.
        problem: why state or dead letters cannot be written, or None.
        behind_transaction: the blocked records that are in or after an open transaction.
        suspects: the available records that may have crashed their members. A member gets only one
            of them at a time.
    """

    topic: str
    partition: int
    offset: int
    latest: int
    oldest_age_ms: int | None
    limit: str | None
    problem: str | None
    behind_transaction: int = 0
    suspects: int = 0


@dataclass(frozen=True, slots=True)
class QueueInfo(QueueCounts):
    """A queue. The attributes of ``QueueCounts`` are sums over ``partitions``.

    Attributes:
        name: its group's name.
        members: its members, ordered by id.
        partitions: its partitions that the caller may see, ordered by topic and number.
        partition_count: the number of its partitions, including those that the caller may not see.
        settings: the queue settings in effect; empty without partitions.
    """

    name: str
    members: tuple[MemberInfo, ...]
    partitions: tuple[QueuePartitionInfo, ...]
    partition_count: int
    settings: Mapping[str, str]

    @property
    def oldest_age_ms(self) -> int | None:
        """The age of the oldest unfinished record; None if all are finished."""
        ages_ms = (each.oldest_age_ms for each in self.partitions)
        return max((each for each in ages_ms if each is not None), default=None)


@dataclass(frozen=True, slots=True)
class RedriveResult:
    """The result of a redrive.

    Attributes:
        redriven: the number of dead records that are available again.
        unavailable: the number of records that have failed since the queue's last reset, and are
            no longer retained. Their dead letters may still be replayed.
    """

    redriven: int
    unavailable: int


COUNT_NAMES = tuple(each.name for each in fields(QueueCounts))


def fetch_queue(session: Session, name: str, deadline: float) -> Operation[GroupDescription]:
    """Like ``fetch_description``, but refuse a consumer group."""
    group = yield from fetch_description(session, name, deadline)
    if group.kind != SHARE_KIND:
        detail = "it is a consumer group, not a queue"
        raise error_for(ErrorCode.WRONG_GROUP_KIND, f"group {name!r}", detail)
    return group


def describe_queue(
    session: Session, name: str, now_ms: int, deadline: float
) -> Operation[QueueInfo]:
    """Describe a queue; ``now_ms`` is wall-clock time."""
    group = yield from fetch_queue(session, name, deadline)
    statuses, settings = yield from fetch_statuses(session, group, deadline)
    partitions = tuple(_partition_info(each, now_ms) for each in statuses)
    return QueueInfo(
        **{key: sum(getattr(each, key) for each in partitions) for key in COUNT_NAMES},
        name=name,
        members=members_of(group),
        partitions=partitions,
        partition_count=group.partition_count,
        settings=settings,
    )


def _partition_info(status: QueuePartitionStatus, now_ms: int) -> QueuePartitionInfo:
    counts = status._asdict() | status.totals._asdict()
    return QueuePartitionInfo(
        **{key: counts[key] for key in COUNT_NAMES},
        topic=status.topic,
        partition=status.partition,
        offset=status.start_offset,
        latest=status.end_offset,
        oldest_age_ms=status.oldest_age_ms(now_ms),
        limit=status.limit or None,
        problem=status.problem,
        behind_transaction=status.behind_transaction,
        suspects=status.suspects,
    )


def redrive_queue(
    session: Session, name: str, deadline: float, *, dry_run: bool
) -> Operation[RedriveResult]:
    """Make a queue's dead records available again, or only count them."""
    dry_run = validate_bool("validate_only", dry_run)
    group = yield from fetch_queue(session, name, deadline)
    if len(group.partitions) < group.partition_count:
        detail = "it also reads a topic that you may not see"
        raise error_for(ErrorCode.NOT_ALLOWED, f"queue {name!r}", detail)
    request = RedriveQueueRequest(name, partitions_of(group), dry_run)
    responses = yield from request_leaders(session, request, deadline)
    results = [one for each in responses for one in each.partitions]
    return RedriveResult(
        sum(each.redriven for each in results),  # a failed attempt may have redriven some
        sum(each.unavailable for each in results if not each.error),
    )
