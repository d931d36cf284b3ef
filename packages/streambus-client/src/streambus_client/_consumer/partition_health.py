"""Says where a consumer stands in each partition, and why it receives nothing there. Pure.

Any thread may call these functions while the consumer runs, so they change nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from streambus_client._consumer.start_point import Origin
from streambus_client._network.refusals import is_refusal
from streambus_client.errors import (
    BrokerUnreachableError,
    CertificateRefusedError,
    ConnectionLostError,
    NotLeaderError,
    OffsetOutOfRangeError,
    PartitionNotFoundError,
    RequestTimedOutError,
    TopicNotFoundError,
)
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from streambus_client._consumer.partition_reader import PartitionReader
    from streambus_client._consumer.start_point import StartPoint
    from streambus_client.errors import ClientError

_OBSTACLES = (
    (OffsetOutOfRangeError, "out of range"),
    (TopicNotFoundError | PartitionNotFoundError, "missing"),
    (NotLeaderError, "no leader"),
    (BrokerUnreachableError | ConnectionLostError | RequestTimedOutError, "unreachable"),
)
_GROUP_REMEDY = (
    "start= applies only to a group without offsets, so to read them, use a new group with"
    ' start="earliest", or stop the members and run `streambus group reset GROUP --to start`'
)


class PartitionHealth(NamedTuple):
    """A consumer's progress in one partition, as of its last read.

    Attributes:
        topic: the partition's topic.
        partition: the partition's number.
        position: the offset of the next record to deliver; None until it is known.
        end: the offset after the last record, including those of open transactions; None until a
            broker has reported it.
        obstacle: why the partition delivers no records; None if records are available. ``empty``,
            ``at end`` and ``started at end`` mean that there is nothing to read. With
            ``started at end``, earlier records were skipped. ``starting``, ``paused``, ``busy``,
            ``throttled`` and ``open transaction`` mean that the consumer is waiting. ``no leader``,
            ``unreachable``, ``not allowed``, ``missing``, ``out of range`` and ``error`` mean that
            its requests fail.
        reason: a human-readable explanation of the obstacle; empty without one.
        start_offset: the offset at which reading began; None until it is known.
        origin: the source of ``start_offset``: ``start``, ``group`` (the group's committed offset),
            ``seek``, ``out_of_range``, ``new partition`` or ``truncation``.
    """

    topic: str
    partition: int
    position: int | None
    end: int | None
    obstacle: str | None
    reason: str
    start_offset: int | None
    origin: str

    def __str__(self) -> str:
        """One line for a person."""
        position = "unknown" if self.position is None else self.position
        end = "unknown" if self.end is None else self.end
        line = f"{self.topic}[{self.partition}]: position {position}, end {end}"
        return line if self.obstacle is None else f"{line}; {self.obstacle}: {self.reason}"


def partition_health(
    reader: PartitionReader, position: int, held: tuple[str, str] | None, *, in_group: bool
) -> PartitionHealth:
    """Describe one partition.

    Args:
        reader: the partition.
        position: the offset of its next record; the reader's own lags during an iteration.
        held: an obstacle, with its reason, that the reader does not record.
        in_group: whether the consumer is a group's member, which commits its start offset.
    """
    began = reader.began if reader.start is None else None
    end = max(reader.high_watermark, reader.log_end)
    obstacle, reason = _obstacle(reader, began, position, held, in_group) or (None, "")
    return PartitionHealth(
        *reader.where,
        position=None if began is None else position,
        end=None if end < 0 else end,
        obstacle=obstacle,
        reason=reason,
        start_offset=None if began is None else began.offset,
        origin=reader.origin.value,
    )


def _obstacle(
    reader: PartitionReader,
    began: StartPoint | None,
    position: int,
    held: tuple[str, str] | None,
    in_group: bool,
) -> tuple[str, str] | None:
    error = reader.error
    if reader.paused and not isinstance(error, OffsetOutOfRangeError):
        return "paused", "call resume() to read it"
    if error is not None:
        return _classify(error), str(error)
    if held is not None:
        return held
    if began is None:
        return "starting", "the next read looks up the start offset"
    if not reader.active:
        return "busy", "the workers have not finished its earlier records"
    if reader.high_watermark < 0:
        return "starting", f"no fetch has returned yet; reading begins at {began}"
    if position < reader.high_watermark:
        return None
    return _obstacle_at_end(reader, began, position, in_group)


def _classify(error: ClientError) -> str:
    if is_refusal(error) or isinstance(error, CertificateRefusedError):
        return "not allowed"
    if error.code == ErrorCode.LEADER_NOT_AVAILABLE:
        return "no leader"
    return next((name for kinds, name in _OBSTACLES if isinstance(error, kinds)), "error")


def _obstacle_at_end(
    reader: PartitionReader, began: StartPoint, position: int, in_group: bool
) -> tuple[str, str]:
    if reader.blocked_at >= reader.high_watermark:
        return "open transaction", (
            f"records from offset {reader.blocked_at} on are withheld until a transaction ends;"
            " find it with `streambus transaction list`"
        )
    if reader.high_watermark == 0:
        return "empty", "the partition has no records yet"
    if reader.has_records:
        return "at end", f"all records are read; reading began at {began}"
    if reader.log_start >= reader.high_watermark:
        return "empty", "all of the partition's records were deleted, or have expired"
    if began.offset > reader.log_start:
        remedy = _remedy(began.origin, in_group)
        return "started at end", (
            f"reading began at {began}, so earlier records are skipped; {remedy}"
        )
    return "at end", (
        f"offsets {began.offset} to {position - 1} hold only aborted or compacted records, or"
        " transaction markers"
    )


def _remedy(origin: Origin, in_group: bool) -> str:
    """How to read the records before the start offset."""
    if origin not in (Origin.START, Origin.GROUP):
        return "to read them, seek to an earlier offset"
    return _GROUP_REMEDY if in_group else 'to read them, pass start="earliest"'
