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
    request_leader,
)
from streambus_client.errors import ClientError, RequestTimedOutError, error_for
from streambus_protocol import (
    LATEST,
    EpochQuery,
    ErrorCode,
    ListOffsetsRequest,
    OffsetForLeaderEpochRequest,
    OffsetQuery,
)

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
                errors = yield from _request_offsets(
                    session,
                    address,
                    partitions,
                    open_queries,
                    found,
                    wait_limit_s,
                    stalled,
                    committed=session.committed and not uncommitted,
                )
                for failure in errors.values():
                    if not is_temporary(failure):
                        raise failure
            for where in found:
                open_queries.pop(where, None)
            wait_limit_s *= 2
            if failure is not None:
                yield from retry.pause(failure)
    return found


def is_temporary(error: ClientError) -> bool:
    """Whether a failed lookup is worth repeating; only a producer's retry helps with corruption."""
    return error.code != ErrorCode.CORRUPT_BATCH and (
        error.retriable or error.code in STALE_METADATA_CODES
    )


def try_offsets(
    session: Session, address: Address, queries: Mapping[TopicPartition, int], timeout_s: float
) -> Operation[dict[TopicPartition, int | ClientError]]:
    """Ask one leader once; return each partition's offset or error.

    A time after all records yields the end offset.
    """
    results: dict[TopicPartition, int | ClientError] = {}
    times = {where: query for where, query in queries.items() if query >= 0}
    # The ends come first, or a record that arrives between the two lookups would be skipped.
    for wanted in ({**queries, **dict.fromkeys(times, LATEST)}, times):
        found: dict[TopicPartition, int] = {}
        if partitions := [each for each in wanted if isinstance(results.get(each, 0), int)]:
            errors = yield from _request_offsets(
                session, address, partitions, wanted, found, timeout_s, (),
                committed=session.committed,
            )  # fmt: skip
            results.update(errors)
            results.update(
                {each: at for each, at in found.items() if at >= 0 or each not in results}
            )
    return results


def epoch_end(
    session: Session, where: TopicPartition, leader_epoch: int, deadline: float
) -> Operation[int]:
    """The offset at which a leader epoch ended; -1 if the leader does not know it.

    Raises:
        ClientError: as for ``request_leader``.
    """
    request = OffsetForLeaderEpochRequest((EpochQuery(*where, leader_epoch),))
    response = yield from request_leader(
        session, where, request, lambda got: (got.partitions[0].error, got.partitions[0].detail),
        deadline, repeatable=True,
    )  # fmt: skip
    return int(response.partitions[0].end_offset)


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
) -> Operation[dict[TopicPartition, ClientError]]:
    """Send one request and fill ``found``; return the errors of the other partitions."""
    request = ListOffsetsRequest(
        tuple(OffsetQuery(where.topic, where.partition, queries[where]) for where in partitions),
        committed,
    )
    errors: dict[TopicPartition, ClientError] = {}
    try:
        timeout_s = min(session.options.request_timeout_s, wait_limit_s)
        response = yield Call(address, request, timeout_s)
    except ClientError as error:
        if not error.retriable:
            return dict.fromkeys(partitions, error)
        session.cluster.note_response(address, came=False)
        for where in partitions:
            session.cluster.mark_stale(where.topic)
        return dict.fromkeys(partitions, error)
    if len(response.partitions) != len(partitions):
        problem = f"{address} returned offsets that do not match the requested partitions"
        return dict.fromkeys(partitions, RequestTimedOutError(problem))
    for where, result in zip(partitions, response.partitions, strict=True):
        if not result.error or (
            result.error == ErrorCode.OFFSET_NOT_AVAILABLE and where in stalled
        ):
            found[where] = result.offset
            continue
        errors[where] = error_for(result.error, str(where), result.detail or "")
        if is_temporary(errors[where]):
            session.cluster.mark_stale(where.topic)
    return errors
