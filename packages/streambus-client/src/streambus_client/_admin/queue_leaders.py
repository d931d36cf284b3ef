"""Sends a request about a queue to the leaders of its partitions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_client._network.metadata import STALE_METADATA_CODES
from streambus_client._network.operations import (
    RetryDeadline,
    group_by_leader,
    leader_call,
)
from streambus_client._types import TopicPartition
from streambus_client.errors import ClientError, ProtocolViolationError, error_for
from streambus_protocol import DescribeQueueRequest, QueuePartition

if TYPE_CHECKING:
    from streambus_client._network.operations import Operation, Session
    from streambus_protocol import GroupDescription, QueuePartitionStatus, RedriveQueueRequest


def partitions_of(group: GroupDescription) -> tuple[QueuePartition, ...]:
    """The partitions of a queue that the caller may see."""
    return tuple(QueuePartition(each.topic, each.partition) for each in group.partitions)


def fetch_statuses(
    session: Session, group: GroupDescription, deadline: float
) -> Operation[tuple[list[QueuePartitionStatus], dict[str, str]]]:
    """Return the status of each partition in order, and the settings in effect."""
    request = DescribeQueueRequest(group.group, partitions_of(group))
    responses = yield from request_leaders(session, request, deadline)
    statuses = sorted(one for each in responses for one in each.partitions if not one.error)
    return statuses, responses[-1].settings if responses else {}


def request_leaders(
    session: Session, request: DescribeQueueRequest | RedriveQueueRequest, deadline: float
) -> Operation[list[Any]]:
    """Split a request by leader, and retry each partition until it succeeds.

    Returns:
        All responses, including those in which some partitions failed.

    Raises:
        ClientError: as for ``request_leader``.
    """
    pending, responses, attempts = [TopicPartition(*each) for each in request.partitions], [], 0
    with RetryDeadline(session, f"queue {request.group!r}", deadline) as retry:
        while True:
            failed: dict[TopicPartition, ClientError] = {}
            for address, led in (yield from group_by_leader(session, pending, deadline)).items():
                part = request._replace(partitions=tuple(map(QueuePartition._make, led)))
                call = leader_call(session, address, led, part, attempts, deadline)
                try:
                    responses.append((yield call))
                    failed |= _errors(led, responses[-1].partitions)
                except ClientError as error:
                    failed |= dict.fromkeys(led, error)
            if not failed:
                return responses
            for where, failure in failed.items():
                if not failure.retriable and failure.code not in STALE_METADATA_CODES:
                    raise failure
                session.cluster.mark_stale(where.topic)
            pending, attempts = list(failed), attempts + 1
            yield from retry.pause(failed[pending[0]])


def _errors(
    partitions: list[TopicPartition], results: tuple[Any, ...]
) -> dict[TopicPartition, ClientError]:
    if len(results) != len(partitions):
        raise ProtocolViolationError(
            f"a broker returned {len(results)} results for {len(partitions)} partitions"
        )
    return {
        where: error_for(each.error, str(where), each.detail or "")
        for where, each in zip(partitions, results, strict=True)
        if each.error
    }
