"""Finds offsets at the leaders of partitions; operations as in ``_network.operations``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._network.metadata import STALE_METADATA_CODES
from streambus_client._network.operations import (
    RESPONSE_TIMEOUT_S,
    Call,
    Operation,
    RetryDeadline,
    Session,
    leader,
)
from streambus_client.errors import ClientError, RequestTimedOutError, error_for
from streambus_protocol import ErrorCode, ListOffsetsRequest, OffsetQuery

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from streambus_client._addresses import Address
    from streambus_client._types import TopicPartition


def list_offsets(
    session: Session,
    queries: Mapping[TopicPartition, int],
    deadline: float,
    stalled: Collection[TopicPartition] = (),
    *,
    uncommitted: bool = False,
) -> Operation[dict[TopicPartition, int]]:
    """Find offsets by time, EARLIEST or LATEST; partitions of one leader share a request.

    With ``uncommitted``, open transactions count whatever the session's isolation is.

    Returns:
        For each partition its offset; -1 if no record is at or after that time. If a new leader
        cannot report its end offset yet, the result is -1 for partitions in ``stalled``, and the
        request is retried for other partitions.

    Raises:
        ClientError: the lookup failed for any partition; see ``request_leader``.
    """
    found: dict[TopicPartition, int] = {}
    open_queries = dict(queries)
    wait_limit_s = RESPONSE_TIMEOUT_S
    with RetryDeadline(session, "offsets", deadline) as retry:
        while open_queries:
            by_address: dict[Address, list[TopicPartition]] = {}
            for where in open_queries:
                address = yield from leader(session, where, deadline)
                by_address.setdefault(address, []).append(where)
            failure: ClientError | None = None
            for address, partitions in by_address.items():
                error = yield from _request_offsets(
                    session,
                    address,
                    partitions,
                    open_queries,
                    found,
                    wait_limit_s,
                    stalled,
                    committed=session.committed and not uncommitted,
                )
                failure = error or failure
            for where in found:
                open_queries.pop(where, None)
            wait_limit_s *= 2
            if failure is not None:
                yield retry.pause(failure)
    return found


def _request_offsets(
    session: Session,
    address: Address,
    partitions: Sequence[TopicPartition],
    queries: Mapping[TopicPartition, int],
    found: dict[TopicPartition, int],
    wait_limit_s: float,
    stalled: Collection[TopicPartition],
    *,
    committed: bool,
) -> Operation[ClientError | None]:
    """Send one request and fill ``found``; return a retriable error, and raise any other."""
    request = ListOffsetsRequest(
        tuple(OffsetQuery(where.topic, where.partition, queries[where]) for where in partitions),
        committed,
    )
    failure: ClientError | None = None
    try:
        timeout_s = min(session.options.request_timeout_s, wait_limit_s)
        response = yield Call(address, request, timeout_s)
    except ClientError as error:
        if not error.retriable:
            raise
        session.cluster.note_response(address, came=False)
        for where in partitions:
            session.cluster.mark_stale(where.topic)
        return error
    if len(response.partitions) != len(partitions):
        return RequestTimedOutError(
            f"{address} returned offsets that do not match the requested partitions"
        )
    for where, result in zip(partitions, response.partitions, strict=True):
        if not result.error or (
            result.error == ErrorCode.OFFSET_NOT_AVAILABLE and where in stalled
        ):
            found[where] = result.offset
            continue
        refused = error_for(result.error, str(where), result.detail or "")
        is_corrupt = result.error == ErrorCode.CORRUPT_BATCH  # only a producer's retry can help
        if is_corrupt or (not refused.retriable and result.error not in STALE_METADATA_CODES):
            raise refused
        session.cluster.mark_stale(where.topic)
        failure = refused
    return failure
