"""Ranks the replicas of a leaderless partition by their logs, for an unclean election.

The log whose last record has the newest leader epoch comes first, and among those the longest
(KIP-966: unclean recovery compares logs). The other replicas truncate their logs to the winner's.
A log that does not continue the remote log counts as ending with it (`remote_end`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.reassignment import original_replicas
from streambus_broker.errors import RefusedError
from streambus_broker.network.peers import PeerError
from streambus_broker.partitions.digest import compute_digest
from streambus_broker.partitions.epochs import NO_EPOCH
from streambus_broker.partitions.remote_end import end_as_leader
from streambus_protocol import ErrorCode, ReplicaDigestRequest, ReplicaDigestResponse

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from streambus_broker.controller.records import RemoteLog
    from streambus_broker.network.peers import PeerConnection
    from streambus_broker.partitions.node import Node

    GetConnection = Callable[[int, float], Awaitable[PeerConnection | None]]

_RESPONSE_TIMEOUT_S = 3.0
_CONNECT_S = 1.0
"""How long to wait for a connection: a broker that has just started may not be connected yet."""


async def find_best_replicas(
    node: Node,
    get_connection: GetConnection,
    partitions: Iterable[tuple[str, int]] | None,
) -> dict[tuple[str, int, int], int]:
    """Find the live replica with the most up-to-date log for each leaderless partition.

    Partitions without a live replica are omitted.

    Args:
        node: This broker.
        get_connection: Returns the connection to another broker, and waits the given seconds for
            it.
        partitions: (topic, partition); None for all.

    Returns:
        The log end offset of each chosen replica, by (topic, partition, broker id).

    Raises:
        RefusedError: A live replica has not responded, and may have the best log. The error is not
            retriable: a retry would find that broker fenced, and silently elect a shorter log.
    """
    chosen = None if partitions is None else set(partitions)
    alive = node.state.live_brokers
    leaderless = [
        (
            topic.name,
            number,
            node.state.remote_logs.get(record.partition_id),
            [each for each in (*original_replicas(record), *record.adding) if each in alive],
        )
        for topic in node.state.topics.values()
        for number, record in enumerate(topic.partitions)
        if record.leader < 0 and (chosen is None or (topic.name, number) in chosen)
    ]
    found = {}
    for name, number, remote, candidates in leaderless:
        if candidates:
            request = ReplicaDigestRequest(name, number, 0, 0, 1)  # reads no batch
            ends = {
                each: _end_of(await _fetch_digest(node, get_connection, each, request), remote)
                for each in candidates
            }
            best = max(ends, key=ends.__getitem__)
            found[name, number, best] = max(0, ends[best][1])
    return found


async def _fetch_digest(
    node: Node, get_connection: GetConnection, broker_id: int, request: ReplicaDigestRequest
) -> ReplicaDigestResponse:
    if broker_id == node.config.node_id:
        return await compute_digest(node, request)
    problem = f"the log of broker {broker_id} cannot be compared; try again, or stop that broker"
    link = await get_connection(broker_id, _CONNECT_S)
    if link is None:
        raise RefusedError(ErrorCode.INVALID_REQUEST, f"{problem} (it is not connected)")
    try:
        return await link.request(request, ReplicaDigestResponse, _RESPONSE_TIMEOUT_S)
    except PeerError as error:
        raise RefusedError(ErrorCode.INVALID_REQUEST, f"{problem} ({error})") from error


def _end_of(log: ReplicaDigestResponse, remote: RemoteLog | None) -> tuple[int, int]:
    """Return a log's last leader epoch and end offset; a missing log outranks no other."""
    end = log.log_end_offset
    written = (each.leader_epoch for each in log.epochs if each.start_offset < end)
    return end_as_leader(remote, log.epochs, max(written, default=NO_EPOCH), end)
