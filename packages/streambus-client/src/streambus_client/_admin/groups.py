"""Operations that list, describe, reset and delete consumer groups."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from streambus_client._admin.group_facts import fetch_facts
from streambus_client._arguments import (
    INT_64_MAX,
    validate_bool,
    validate_int,
    validate_partitions,
    validate_str,
)
from streambus_client._consumer.offsets import list_offsets
from streambus_client._group.description import fetch_description
from streambus_client._group.requests import request_coordinator
from streambus_client._network.operations import (
    Operation,
    RetryDeadline,
    Session,
    group_by_leader,
    leader_call,
    refresh_metadata,
)
from streambus_client._types import TopicPartition
from streambus_client.errors import (
    ClientError,
    InvalidArgumentError,
    OffsetOutOfRangeError,
    error_for,
)
from streambus_client.runtime.progress import LogFacts, assess_at_once, hanging_members
from streambus_protocol import (
    COORDINATION_TOPIC,
    LATEST,
    NO_OFFSET,
    AlterGroupRequest,
    DescribeGroupsRequest,
    ErrorCode,
    GroupDescription,
    GroupOffset,
)

if TYPE_CHECKING:
    from streambus_client.runtime.progress import PartitionProgress
    from streambus_protocol import QueuePartitionStatus


@dataclass(frozen=True, slots=True)
class GroupListing:
    """An entry in a group list.

    Attributes:
        name: its name.
        kind: the group's protocol type, such as ``consumer``, or ``share`` for a queue.
        state: ``active``, or ``empty`` if the group has no members.
        member_count: how many members it has.
        partition_count: the number of partitions with an owner or an offset.
    """

    name: str
    kind: str
    state: str
    member_count: int
    partition_count: int


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """One member of a group.

    Attributes:
        member_id: the id generated when the member joined.
        name: its static name, or None.
        client_id: the member's client id.
        host: where it connects from.
        rack: its rack, or None.
        topics: the topic names and patterns that the member subscribes to.
        state: ``reading``, or ``stalled``: processing one record for longer than a minute.
            A queue's members are always ``reading``.
        busy_ms: how long its program has been processing one record.
        silent_ms: the time since its last heartbeat; -1 in Kafka's classic groups.
    """

    member_id: str
    name: str | None
    client_id: str
    host: str
    rack: str | None
    topics: tuple[str, ...]
    state: str
    busy_ms: int
    silent_ms: int


@dataclass(frozen=True, slots=True)
class GroupPartitionInfo:
    """A group's offset and lag in one partition.

    Attributes:
        topic: the partition's topic.
        partition: its number.
        member_id: the member that reads it; empty for none.
        offset: the next offset to read; None if there is none, or it has expired.
        expired: whether the offset was deleted because the group was unused for too long.
        latest: offset that the next record will get; None if unavailable.
        finished_beyond: the number of records beyond ``offset`` that are already processed.
        committed_ms: when the offset was stored last; None for never.
        moving: whether the partition is being revoked.
        lag_ms: the age of the first unprocessed record; 0 for none, None for unknown.
        markers: the number of unprocessed offsets that hold transaction markers instead of records.
        skipped: the number of other unprocessed offsets that are known to need no processing,
            such as those of deleted records.
        waiting_ms: how long the first unprocessed record has waited without a commit. In a queue,
            how long the first available record has been due.
        cause: why records are unprocessed, or why the lag is unknown, such as ``no_members``;
            None if all are processed.
    """

    topic: str
    partition: int
    member_id: str
    offset: int | None
    expired: bool
    latest: int | None
    finished_beyond: int
    committed_ms: int | None
    moving: bool
    lag_ms: int | None
    markers: int = 0
    skipped: int = 0
    waiting_ms: int = 0
    cause: str | None = None

    @property
    def lag(self) -> int | None:
        """The number of records that the group has not processed yet; None if unknown."""
        if self.offset is None or self.latest is None:
            return None
        done = self.finished_beyond + self.markers + self.skipped
        return max(self.latest - self.offset - done, 0)


@dataclass(frozen=True, slots=True)
class GroupInfo:
    """A group's members and offsets.

    Attributes:
        name: its name.
        kind: ``consumer``, or ``share`` for a queue.
        state: ``active``, or ``empty`` if the group has no members.
        empty_since_ms: when the last member left; None while the group has members.
        members: its members, ordered by id.
        partitions: its partitions that the caller may see, ordered by topic and number.
        partition_count: the number of its partitions, including those that the caller may not see.
        lag_ms: the age of the oldest unprocessed record; 0 for none, None for unknown.
        waiting_ms: the longest ``waiting_ms`` of its partitions.
        cause: the most important ``cause`` of its partitions; None if all records are processed.
        stalled: whether records wait for a member that hangs, keeps crashing or does not commit.
    """

    name: str
    kind: str
    state: str
    empty_since_ms: int | None
    members: tuple[MemberInfo, ...]
    partitions: tuple[GroupPartitionInfo, ...]
    partition_count: int
    lag_ms: int | None = None
    waiting_ms: int = 0
    cause: str | None = None
    stalled: bool = False

    @property
    def lag(self) -> int:
        """The total lag in records, over the partitions whose lag is known."""
        return sum(each.lag or 0 for each in self.partitions)


def list_groups(session: Session, deadline: float) -> Operation[list[GroupListing]]:
    """List all groups by name, querying every coordinator.

    Raises:
        ClientError: a coordinator could not be reached before the deadline.
    """
    request = DescribeGroupsRequest(None, details=False)
    responses = yield from query_coordinators(session, request, deadline)
    found = {
        group.group: GroupListing(
            group.group, group.kind, _state(group), group.member_count, group.partition_count
        )
        for response in responses
        for group in response.groups
    }
    return [found[name] for name in sorted(found)]


def query_coordinators(
    session: Session, request: tuple[Any, ...], deadline: float
) -> Operation[list[Any]]:
    """Send a request to every coordinator; return the responses.

    Raises:
        ClientError: a coordinator could not be reached before the deadline.
    """
    attempts = 0
    with RetryDeadline(session, "the coordinators", deadline) as retry:
        while True:  # a failover may move groups to a broker that has already responded
            # Requesting the topic by name would create it.
            yield from refresh_metadata(session, None, deadline)
            numbers = range(session.cluster.partition_count(COORDINATION_TOPIC) or 0)
            partitions = [TopicPartition(COORDINATION_TOPIC, number) for number in numbers]
            responses = []
            try:
                for address, led in (
                    yield from group_by_leader(session, partitions, deadline)
                ).items():
                    response = yield leader_call(session, address, led, request, attempts, deadline)
                    if response.error:
                        raise error_for(response.error, str(address), response.detail or "")
                    responses.append(response)
                return responses
            except ClientError as error:
                if not error.retriable:
                    raise
                attempts += 1
                yield from retry.pause(error)


def describe_group(
    session: Session, name: str, now_ms: int, deadline: float
) -> Operation[GroupInfo]:
    """Describe a group, with its lag in records and in time; ``now_ms`` is wall-clock time.

    Raises:
        GroupNotFoundError: the group does not exist.
        ClientError: the responsible coordinator could not be reached before the deadline.
    """
    group = yield from fetch_description(session, name, deadline)
    facts = yield from fetch_facts(session, group, deadline)
    progress = assess_at_once(group, facts, now_ms)
    partitions = tuple(
        _partition_info(each, facts[each.known.topic, each.known.partition])
        for each in progress.partitions
    )
    is_lag_known = progress.lag > 0 or all(each.lag is not None for each in progress.partitions)
    return GroupInfo(
        name=group.group,
        kind=group.kind,
        state=_state(group),
        empty_since_ms=None if group.empty_since_ms < 0 else group.empty_since_ms,
        members=members_of(group),
        partitions=partitions,
        partition_count=group.partition_count,
        lag_ms=progress.lag_ms if is_lag_known else None,
        waiting_ms=progress.waiting_ms,
        cause=progress.cause and progress.cause.value,
        stalled=progress.is_stalled,
    )


def members_of(group: GroupDescription) -> tuple[MemberInfo, ...]:
    """Convert the members of a description."""
    hanging = {each.member_id for each in hanging_members(group)}
    return tuple(
        MemberInfo(
            each.member_id, each.member_name, each.client_id, each.host, each.rack, each.topics,
            "stalled" if each.member_id in hanging else "reading",
            each.busy_ms, each.silent_ms,
        )
        for each in group.members
    )  # fmt: skip


def _partition_info(
    progress: PartitionProgress, facts: LogFacts | QueuePartitionStatus | None
) -> GroupPartitionInfo:
    known = progress.known
    offset = known.offset
    finished = known.finished_count
    markers = skipped = 0
    if isinstance(facts, LogFacts):
        markers = facts.markers if known.finished or not finished else 0
        if offset >= 0 and progress.lag is not None:
            skipped = max(0, facts.end - offset - finished - markers - progress.lag)
    elif facts is not None:  # only the leaders know which records of a queue are finished
        offset = facts.start_offset
        finished = facts.end_offset - offset - facts.unfinished
    return GroupPartitionInfo(
        topic=known.topic,
        partition=known.partition,
        member_id=known.member_id,
        offset=None if offset < 0 else offset,
        expired=progress.is_expired,
        latest=progress.end,
        finished_beyond=finished,
        committed_ms=None if known.committed_ms < 0 else known.committed_ms,
        moving=known.moving,
        lag_ms=None if offset < 0 else progress.lag_ms,
        markers=0 if offset < 0 else markers,
        skipped=skipped,
        waiting_ms=progress.waiting_ms,
        cause=progress.cause and progress.cause.value,
    )


def reset_offsets(
    session: Session,
    name: str,
    offsets: Mapping[TopicPartition, int | None],
    deadline: float,
    *,
    dry_run: bool,
) -> Operation[None]:
    """Set the offsets of a group without members; None deletes an offset.

    Raises:
        GroupNotEmptyError: the group has members.
        OffsetOutOfRangeError: an offset is beyond the end of its partition.
        ClientError: as for ``request_coordinator``.
    """
    name, dry_run = validate_str("name", name), validate_bool("validate_only", dry_run)
    if not isinstance(offsets, Mapping):
        raise InvalidArgumentError(
            "offsets", f"is {offsets!r}; use a dict of partitions to offsets"
        )
    wanted = {
        where: None if offset is None else validate_int("offsets", offset, 0, INT_64_MAX)
        for where, offset in zip(validate_partitions(offsets), offsets.values(), strict=True)
    }
    new_offsets = {where: offset for where, offset in wanted.items() if offset is not None}
    end_offsets = yield from list_offsets(session, dict.fromkeys(new_offsets, LATEST), deadline)
    for where, offset in new_offsets.items():
        if offset > end_offsets[where]:
            raise OffsetOutOfRangeError(
                ErrorCode.OFFSET_OUT_OF_RANGE,
                str(where),
                f"offset {offset} is not within 0 to {end_offsets[where]}, where the log ends",
            )
    entries = tuple(
        GroupOffset(*where, NO_OFFSET if offset is None else offset)
        for where, offset in wanted.items()
    )
    request = AlterGroupRequest(name, entries, delete=False, validate_only=dry_run)
    yield from request_coordinator(session, name, request, deadline)


def delete_group(session: Session, name: str, deadline: float, *, dry_run: bool) -> Operation[None]:
    """Delete an empty group and its offsets.

    Raises:
        GroupNotFoundError: the group does not exist.
        GroupNotEmptyError: the group has members.
        ClientError: as for ``request_coordinator``.
    """
    name, dry_run = validate_str("name", name), validate_bool("validate_only", dry_run)
    request = AlterGroupRequest(name, (), delete=True, validate_only=dry_run)
    yield from request_coordinator(session, name, request, deadline)


def _state(group: GroupDescription) -> str:
    return "active" if group.member_count else "empty"
