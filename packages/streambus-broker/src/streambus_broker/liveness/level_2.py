"""Legacy: what a broker reports while an upgrade has not yet raised its cluster to level 3.

The state machine of level 2 trusts a returning broker unless the broker reports a loss
(`controller.level_2`). This module detects two kinds of loss: logs shorter than those of other
in-sync replicas, and an outdated copy of the data directory. Without these checks, a cluster would
be less safe during the upgrade than before. Both checks assume that nothing was lost unless they
find evidence. Delete this module when `LEVEL_MIN` reaches 3.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_broker.liveness.log_comparison import query_log_ends, replica_log_end
from streambus_broker.partitions.epochs import NO_EPOCH

if TYPE_CHECKING:
    from streambus_broker.controller.election import LogEnd
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica
    from streambus_broker.quorum.metadata import MetadataQuorum

LEVEL = 2
_CONNECT_S = 1.0
_STAMP_S = 10.0


async def find_short_logs(node: Node, quorum: MetadataQuorum) -> tuple[int, ...]:
    """Return the ids of the partitions in which this broker is behind all responding ISR peers."""
    local_id = node.config.node_id
    replicas = [each for each in node.replicas.values() if local_id in each.record.in_sync]

    async def ask(peer: int) -> dict[int, LogEnd]:
        await quorum.transport.wait_for_connection(
            peer, _CONNECT_S if peer in node.state.live_brokers else 0.0
        )
        shared = [each.partition_id for each in replicas if peer in each.record.in_sync]
        return await query_log_ends(node, quorum, peer, shared)

    quorum.update_peer_addresses()
    peers = {peer for each in replicas for peer in each.record.in_sync} - {local_id}
    responses = await asyncio.gather(*map(ask, sorted(peers)))
    short = []
    for replica in replicas:
        others = [each[replica.partition_id] for each in responses if replica.partition_id in each]
        if others and all(_is_behind(replica, each) for each in others):
            short.append(replica.partition_id)
    return tuple(sorted(short))


def _is_behind(replica: Replica, other: LogEnd) -> bool:
    end, epoch = replica_log_end(replica)
    if NO_EPOCH in (epoch, other.last_epoch):  # retention may have emptied a log
        return end < other.end_offset
    return (epoch, end) < (other.last_epoch, other.end_offset)


async def stamp_periodically(node: Node, quorum: MetadataQuorum) -> None:
    """Periodically record a new generation number (stamp) for the data directory during writes.

    This detects a later start from an outdated copy of the directory. The job ends at cluster level
    3.
    """
    end_offsets = None
    while not node.is_caught_up or node.state.cluster.level <= LEVEL:
        now = sum(each.stored.log.next_offset for each in node.replicas.values())
        is_due = (
            node.state.cluster.level == LEVEL and not quorum.is_sole_voter and now != end_offsets
        )
        if is_due and await node.stamps.publish():
            end_offsets = now
        await asyncio.sleep(_STAMP_S if node.is_caught_up else _CONNECT_S)
