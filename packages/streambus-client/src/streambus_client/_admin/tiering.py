"""Operations for tiered storage."""

from __future__ import annotations

from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING

from streambus_client._arguments import validate_bool, validate_int, validate_str
from streambus_client._network.controller import request_controller
from streambus_protocol import TieredPartition, TierRequest

if TYPE_CHECKING:
    from streambus_client._network.operations import Operation, Session


@dataclass(frozen=True, slots=True)
class TieringStatus:
    """The tiered storage of a cluster.

    Attributes:
        url: the store's folder or bucket; empty if there is none.
        is_suspended: whether uploads and deletions wait for ``start_tiering``, as after a recovery.
        problems: the brokers' current failures, and the records that a start found missing.
        reclaimable_bytes: deleted records that still occupy the brokers' disks.
        partitions: the partitions that have local retention or remote records.
        unresolved_count: the partitions in which ``start_tiering`` has left missing or unexplained
            records; -1 after other calls, and from brokers of 0.8.0.
        description_lag_ms: 0 if the store's description, which ``rebuild_from_tier`` needs, is
            current. Otherwise the time since it was current; -1 if that is unknown.
        recalled_ids: the ``partition_id`` of each partition that is returning to the disks.
        notes: descriptions of the data that ``rebuild_from_tier`` can and cannot restore.
    """

    url: str
    is_suspended: bool
    problems: tuple[str, ...]
    reclaimable_bytes: int
    partitions: tuple[TieredPartition, ...]
    unresolved_count: int = -1
    description_lag_ms: int = -1
    recalled_ids: tuple[int, ...] = ()
    notes: tuple[str, ...] = ()


def alter_tiering(
    session: Session, action: str, deadline: float, url: str = "", *, take_over: bool = False
) -> Operation[TieringStatus]:
    """Start, stop or describe tiered storage."""
    request = TierRequest(action, validate_str("url", url), validate_bool("take_over", take_over))
    return _send(session, request, deadline)


def discard_remote(
    session: Session, topic: str, partition: int, before: int, deadline: float
) -> Operation[TieringStatus]:
    """Give up a partition's remote records before an offset."""
    request = TierRequest(
        "discard",
        topic=validate_str("topic", topic),
        partition=validate_int("partition", partition, 0, 2**31 - 1),
        before=validate_int("before", before, 0, 2**63 - 1),
    )
    return _send(session, request, deadline)


def recall_remote(session: Session, topic: str, deadline: float) -> Operation[TieringStatus]:
    """Begin to return a topic's remote records to the disks."""
    return _send(session, TierRequest("recall", topic=validate_str("topic", topic)), deadline)


def rebuild_cluster(
    session: Session, url: str, deadline: float, *, dry_run: bool, allow_open: bool
) -> Operation[TieringStatus]:
    """Install a lost cluster's topics from its store."""
    request = TierRequest(
        "rebuild",
        validate_str("url", url),
        dry_run=validate_bool("dry_run", dry_run),
        allow_open=validate_bool("allow_open", allow_open),
    )
    return _send(session, request, deadline)


def _send(session: Session, request: TierRequest, deadline: float) -> Operation[TieringStatus]:
    error_of = attrgetter("error", "detail")
    found = yield from request_controller(session, request, "tiered storage", error_of, deadline)
    return TieringStatus(
        found.url,
        found.is_suspended,
        found.problems,
        found.reclaimable_bytes,
        found.partitions,
        found.unresolved_count,
        found.description_lag_ms,
        found.recalled_ids,
        found.notes,
    )
