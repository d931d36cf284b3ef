"""The messages of groups: members, who reads which partition, and how far.

A partition is given to a member as a *claim*. Its epoch is unique within the group and never comes
again, so a late message can only mean the claim that it names.
"""

from typing import Annotated

from streambus_protocol._tuples import NamedTuple
from streambus_protocol._wire.shape import Int32, Int64, Since, UInt16, UInt32

NO_OFFSET = -1
"""The group has never committed an offset of this partition."""
OFFSET_EXPIRED = -2
"""The group had no members for so long that its offset of this partition was deleted."""
NEW_PARTITION = -3
"""The partition is younger than the group, which reads everything of it."""


class OffsetRange(NamedTuple):
    """Offsets from ``start`` up to, and without, ``stop``."""

    start: Int64
    stop: Int64


class BusyRange(NamedTuple):
    """Records that a member's program is working on: from ``start`` up to, without, ``stop``."""

    topic: str
    partition: Int32
    start: Int64
    stop: Int64


class GroupClaim(NamedTuple):
    """A partition assigned to a member, with its start offset.

    ``offset`` is the next one to be read, or ``NO_OFFSET``, ``OFFSET_EXPIRED``, ``NEW_PARTITION``.
    ``leader_epoch`` is the commit's leader epoch, -1 for unknown. ``finished``: beyond the offset,
    done already.
    """

    topic: str
    partition: Int32
    epoch: Int64
    offset: Int64
    leader_epoch: Int32
    finished: tuple[OffsetRange, ...]


class GroupHeartbeatRequest(NamedTuple):
    """A member's heartbeat, with its subscription and its claims.

    It is answered when there is news for this member, or after ``wait_max_ms``.

    ``kind``: ``consumer``. ``member_id``: random text that the member draws each time it joins.
    ``sequence`` rises with each heartbeat: an overtaken heartbeat is ignored. ``member_name``: a
    fixed name; only one live member may have it. ``topics``: names, and patterns in which ``*``
    stands for any characters.

    Three fields list claims by epoch. ``held``: claims that the member reads. ``returning``: claims
    that end once the record in hand is finished. ``returned``: claims that the member releases.
    ``takes_more`` false: the member keeps its claims and gets no new ones. ``busy_ms``: how long
    its program has been at one record. ``busy_at``: the records that the program has taken and not
    finished; empty during the first second.
    """

    group: str
    kind: str
    member_id: str
    sequence: Int64
    joining: bool
    leaving: bool
    member_name: str | None
    client_id: str
    rack: str | None
    topics: tuple[str, ...]
    held: tuple[Int64, ...]
    returning: tuple[Int64, ...]
    returned: tuple[Int64, ...]
    takes_more: bool
    busy_ms: Int64
    wait_max_ms: UInt32
    busy_at: Annotated[tuple[BusyRange, ...], Since(1)] = ()


class GroupHeartbeatResponse(NamedTuple):
    """The changes of the member's assignment.

    The next heartbeat may wait for ``interval_ms``; after ``session_ms`` without one the member
    counts as dead. ``gained``: read these from now on. ``asked_back``: finish the record in hand,
    commit, and give these back. ``taken``: claims that the member has lost. ``unmatched``: topics
    and patterns that match nothing.
    """

    error: UInt16
    detail: str | None
    interval_ms: UInt32
    session_ms: UInt32
    gained: tuple[GroupClaim, ...]
    asked_back: tuple[Int64, ...]
    taken: tuple[Int64, ...]
    unmatched: tuple[str, ...]


class ClaimOffset(NamedTuple):
    """How far the claim ``epoch`` is: ``offset`` is the next record to be read.

    An offset below the committed one counts only with ``rewinds``: it may be a late message.
    """

    epoch: Int64
    offset: Int64
    leader_epoch: Int32
    finished: tuple[OffsetRange, ...]
    rewinds: bool


class CommitOffsetsRequest(NamedTuple):
    """Store how far a member is, claim by claim: the loss of one spoils none of the others."""

    group: str
    member_id: str
    claims: tuple[ClaimOffset, ...]


class ClaimResult(NamedTuple):
    """The outcome of committing one claim's offset."""

    error: UInt16
    detail: str | None


class CommitOffsetsResponse(NamedTuple):
    """The answers, in the request's order; none where the request failed as a whole."""

    error: UInt16
    detail: str | None
    claims: tuple[ClaimResult, ...]


class DescribeGroupsRequest(NamedTuple):
    """Ask a broker about groups; None for all that it coordinates.

    Without ``details`` members and partitions are only counted.
    """

    groups: tuple[str, ...] | None
    details: bool


class GroupMember(NamedTuple):
    """A member as the coordinator knows it.

    ``busy_ms`` and ``busy_at`` are as in its heartbeat; Kafka's clients report neither.
    ``silent_ms``: since its last heartbeat; -1 for a member of one of Kafka's classic groups.
    """

    member_id: str
    member_name: str | None
    client_id: str
    host: str
    rack: str | None
    topics: tuple[str, ...]
    busy_ms: Int64
    silent_ms: Int64
    busy_at: Annotated[tuple[BusyRange, ...], Since(1)] = ()


class GroupPartition(NamedTuple):
    """A partition of a group.

    ``member_id`` is empty where nobody reads it. ``offset`` is as in ``GroupClaim``.
    ``finished_count``: offsets beyond it that are done. ``committed_ms``: when, -1 for never.
    ``moving``: its member was asked to give it back. ``epoch`` is -1 where a member of one of
    Kafka's classic groups is assigned the partition, and the group has no offset for it yet.
    ``finished``: the ranges that ``finished_count`` counts.
    """

    topic: str
    partition: Int32
    member_id: str
    epoch: Int64
    offset: Int64
    leader_epoch: Int32
    finished_count: Int64
    committed_ms: Int64
    moving: bool
    finished: Annotated[tuple[OffsetRange, ...], Since(2)] = ()


class MarkerQuery(NamedTuple):
    """The offsets from ``start`` up to ``stop``, without the ascending ranges ``finished``."""

    topic: str
    partition: Int32
    start: Int64
    stop: Int64
    finished: tuple[OffsetRange, ...]


class CountMarkersRequest(NamedTuple):
    """Ask a replica how many offsets hold control batches, which are no part of a lag."""

    partitions: tuple[MarkerQuery, ...]


class CountMarkersResponse(NamedTuple):
    """The markers found, in the request's order; 0 for a partition that the broker lacks.

    One request reads a limited amount. So a long range may need several until all are found.
    """

    counts: tuple[Int64, ...]


class GroupDescription(NamedTuple):
    """One group. ``empty_since_ms`` is -1 while it has members."""

    error: UInt16
    detail: str | None
    group: str
    kind: str
    empty_since_ms: Int64
    member_count: Int32
    partition_count: Int32
    members: tuple[GroupMember, ...]
    partitions: tuple[GroupPartition, ...]


class DescribeGroupsResponse(NamedTuple):
    """The groups, in the request's order, or by name where it asked for all."""

    error: UInt16
    detail: str | None
    groups: tuple[GroupDescription, ...]


class GroupOffset(NamedTuple):
    """A group's new offset in a partition; ``NO_OFFSET`` deletes the offset."""

    topic: str
    partition: Int32
    offset: Int64


class AlterGroupRequest(NamedTuple):
    """Set offsets of a group without members, or delete it; all of it or nothing."""

    group: str
    offsets: tuple[GroupOffset, ...]
    delete: bool
    validate_only: bool


class AlterGroupResponse(NamedTuple):
    """Whether it was done."""

    error: UInt16
    detail: str | None
