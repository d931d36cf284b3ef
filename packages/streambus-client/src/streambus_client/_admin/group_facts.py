"""Asks the leaders of a group's partitions for the facts about its progress."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from streambus_client._admin.queue_leaders import fetch_statuses
from streambus_client._consumer.offsets import list_offsets
from streambus_client._network.operations import (
    leader,
    refresh_metadata,
    request_leader,
    request_one,
)
from streambus_client._types import TopicPartition
from streambus_client.errors import BrokerError, ClientError
from streambus_client.runtime.progress import LogFacts, backlog_query, count_lag, facts_of
from streambus_protocol import (
    FAILOVER_S,
    LATEST,
    SHARE_KIND,
    Backlog,
    BatchFlags,
    CountMarkersRequest,
    ErrorCode,
    FetchPartition,
    FetchRequest,
    decode_columns,
    iterate_batches,
)
from streambus_protocol.errors import BatchError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_client._addresses import Address
    from streambus_client._network.operations import Operation, Session
    from streambus_protocol import (
        FetchResponse,
        GroupDescription,
        MarkerQuery,
        QueuePartitionStatus,
    )

_SKIPPED_MARKERS_MAX = 32


def fetch_facts(
    session: Session, group: GroupDescription, deadline: float
) -> Operation[dict[tuple[str, int], LogFacts | QueuePartitionStatus | None]]:
    """Return the facts of each partition; None if it has no leader, or was deleted meanwhile."""
    facts: dict[tuple[str, int], LogFacts | QueuePartitionStatus | None] = {
        (each.topic, each.partition): None for each in group.partitions
    }
    if group.kind == SHARE_KIND:
        with suppress(BrokerError):
            statuses, _ = yield from fetch_statuses(session, group, deadline)
            facts |= {(each.topic, each.partition): each for each in statuses}
        return facts
    queries = {TopicPartition(*where): LATEST for where in facts}
    try:
        online = yield from _without_offline(session, queries, deadline)
        ends = yield from list_offsets(session, online, deadline)
    except BrokerError:
        return facts
    for where, found in (yield from _log_facts(session, group, ends, deadline)).items():
        facts[where] = found
    return facts


def _log_facts(
    session: Session, group: GroupDescription, ends: Mapping[TopicPartition, int], deadline: float
) -> Operation[dict[TopicPartition, LogFacts]]:
    facts = {where: LogFacts(end) for where, end in ends.items()}
    by_leader: dict[Address, dict[TopicPartition, MarkerQuery]] = {}
    for known in group.partitions:
        where = TopicPartition(known.topic, known.partition)
        if (query := backlog_query(known, ends.get(where, 0))) is not None:
            address = yield from leader(session, where, deadline)
            by_leader.setdefault(address, {})[where] = query
    for address, queries in by_leader.items():
        with suppress(ClientError):  # the lag is then an upper bound
            request = CountMarkersRequest(tuple(queries.values()), wants_backlogs=True)
            left_s = max(deadline - session.clock(), 0.001)
            response = yield from request_one(session, address, request, left_s)
            for index, where in enumerate(queries):
                facts[where] = facts_of(ends[where], response, index)
    for known in group.partitions:
        where = TopicPartition(known.topic, known.partition)
        found = facts.get(where)
        if found is None or found.backlog != Backlog() or known.offset < 0:
            continue
        if count_lag(known, found):
            backlog = yield from _fetch_backlog(session, where, known.offset, deadline)
            facts[where] = found._replace(backlog=backlog)
    return facts


def _without_offline(
    session: Session, queries: dict[TopicPartition, int], deadline: float
) -> Operation[dict[TopicPartition, int]]:
    """Leave out the partitions that still have no leader after a failover, unless all have none."""
    until = min(deadline, session.clock() + FAILOVER_S)
    with suppress(ClientError):
        for where in queries:
            yield from leader(session, where, until)
        return queries
    yield from refresh_metadata(session, sorted({where.topic for where in queries}), deadline)
    return {x: at for x, at in queries.items() if session.cluster.leader(x) is not None} or queries


def _fetch_backlog(
    session: Session, where: TopicPartition, offset: int, deadline: float
) -> Operation[Backlog]:
    """Fetch the first record at or after ``offset``, for a broker that returns no backlogs."""
    try:
        for _ in range(_SKIPPED_MARKERS_MAX):
            request = FetchRequest(0, 1, 1, (FetchPartition(*where, offset, -1, 1),))
            response = yield from request_leader(
                session, where, request, _fetch_error_of, deadline, repeatable=True
            )
            if not response.partitions[0].batches:
                break
            for header, view in iterate_batches(response.partitions[0].batches):
                if not header.flags & BatchFlags.CONTROL:
                    columns = decode_columns(view)
                    for record_offset, time_ms in zip(
                        columns.offsets, columns.timestamps_ms, strict=True
                    ):
                        if record_offset >= offset:
                            return Backlog(first_offset=record_offset, first_ms=time_ms)
                offset = header.next_offset
    except ClientError, BatchError:  # for example, the topic was deleted
        pass
    return Backlog()


def _fetch_error_of(response: FetchResponse) -> tuple[int, str | None]:
    partition = response.partitions[0]
    if partition.error in (ErrorCode.STORAGE_FAILED, ErrorCode.CORRUPT_BATCH):
        return 0, None  # a description must not wait until a tier's store is repaired
    return partition.error, partition.detail
