"""Finds the logs that have lost their end while this broker was down.

Recovery cannot tell a lost end from records that were never synced. A disk may have lied about a
sync, a file may have been cut, or the last synced record may have rotted. If such a replica led,
the other replicas would truncate committed records.

So a starting broker compares its logs with the other in-sync replicas before it registers. Every
sound in-sync replica has all committed records. So one replica that has no more than this broker
clears a log. If all replicas that answer have more, the broker leaves that in-sync set, and rejoins
it once it has caught up. A leader names only the records that may be committed.

The epoch of the last record counts before the length. A broker may have lost a truncation, and then
its log is long with records that were never committed.

A broker whose data tree has failed does not answer. It can never lead, so the in-sync set must not
shrink to it.

A loss goes unnoticed if no other in-sync replica answers, or if another one has lost as much.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from streambus_broker.controller.command_kinds import level_of_field
from streambus_broker.controller.commands import RegisterBroker
from streambus_broker.liveness.control import REQUEST_TIMEOUT_S
from streambus_broker.network.peers import PeerError
from streambus_broker.partitions.epochs import NO_EPOCH
from streambus_protocol import ErrorCode, ReplicaEndsRequest, ReplicaEndsResponse

if TYPE_CHECKING:
    from collections.abc import Sequence

    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica
    from streambus_broker.quorum.metadata import MetadataQuorum

_LEVEL = level_of_field(RegisterBroker, "short_logs")
_NO_REPLICA = -1
_CONNECT_S = 1.0
"""How long all comparisons together wait for connections: other brokers may be starting, too."""


async def find_short_logs(node: Node, quorum: MetadataQuorum) -> tuple[int, ...]:
    """Return the ids of the partitions whose other in-sync replicas all have more records.

    Call it when the metadata is up to date. Only a process's first registration needs a comparison.
    """
    if node.knows_latest or node.state.cluster.level < _LEVEL:
        return ()
    mine, transport = node.config.node_id, quorum.transport
    unclear = {
        each.partition_id: each for each in node.replicas.values() if mine in each.record.in_sync
    }
    peers = {peer for each in unclear.values() for peer in each.record.in_sync} - {mine}
    short: set[int] = set()
    connect_by_s = node.loop.time() + _CONNECT_S
    quorum.follow_addresses()
    for peer in sorted(peers, key=lambda each: (not transport.is_connected(each), each)):
        shared = [each for each in unclear.values() if peer in each.record.in_sync]
        if not shared:
            continue
        patience_s = connect_by_s - node.loop.time() if peer in node.state.living else 0.0
        ends = await _ask(node, quorum, peer, shared, patience_s)
        for replica, (end, last_epoch) in zip(shared, ends, strict=False):
            if _is_behind(replica, end, last_epoch):
                short.add(replica.partition_id)
            elif end != _NO_REPLICA:
                del unclear[replica.partition_id]
    short &= unclear.keys()
    if short:
        event = "other in-sync replicas have more records: this broker catches up before it leads"
        node.cluster_logger.warning("register", event, partitions=len(short))
    return tuple(sorted(short))


def _is_behind(replica: Replica, end: int, last_epoch: int) -> bool:
    """Whether another log is more up to date, as in Raft: by its last epoch, then by its end."""
    own_end, own_epoch = _end_of(replica)
    if NO_EPOCH in (own_epoch, last_epoch):  # retention may have emptied a log
        return own_end < end
    return (own_epoch, own_end) < (last_epoch, end)


async def _ask(
    node: Node, quorum: MetadataQuorum, peer: int, replicas: Sequence[Replica], patience_s: float
) -> list[tuple[int, int]]:
    """Return (end offset, last epoch) of another broker's replicas; nothing without an answer."""
    link = await quorum.transport.link_within(peer, patience_s)
    ids = tuple(each.partition_id for each in replicas)
    request = ReplicaEndsRequest(node.config.node_id, node.state.index, ids)
    with contextlib.suppress(PeerError):
        if link is not None:
            answer = await link.request(request, ReplicaEndsResponse, 2 * REQUEST_TIMEOUT_S)
            return list(zip(answer.end_offsets, answer.last_epochs, strict=False))
    return []


async def tell_ends(
    node: Node, quorum: MetadataQuorum, request: ReplicaEndsRequest
) -> ReplicaEndsResponse:
    """REPLICA_ENDS."""
    if node.state.index < request.metadata_index and not await quorum.catch_up(REQUEST_TIMEOUT_S):
        return ReplicaEndsResponse(ErrorCode.NO_QUORUM, quorum.why_no_quorum(), (), ())
    if node.storage.is_final:
        return ReplicaEndsResponse(ErrorCode.STORAGE_FAILED, str(node.storage.error), (), ())
    ends = [_end_of(node.replicas.get(each)) for each in request.partition_ids]
    offsets, epochs = tuple(end for end, _ in ends), tuple(epoch for _, epoch in ends)
    return ReplicaEndsResponse(0, None, offsets, epochs)


def _end_of(replica: Replica | None) -> tuple[int, int]:
    """The offset after the records that may be committed, and the epoch of the last one."""
    if replica is None:
        return _NO_REPLICA, NO_EPOCH
    end, leading = replica.stored.log.next_offset, replica.leading
    if leading is not None:
        # A new leader's high watermark lags behind the records that its predecessor committed.
        end = max(leading.high_watermark, leading.epoch_start)
    return end, replica.stored.epochs.epoch_before(end)
