"""The end offsets of the partitions that groups read, local or remote, for lag metrics."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from streambus_broker.network.peers import PeerError
from streambus_protocol import LATEST, ListOffsetsRequest, ListOffsetsResponse, OffsetQuery

if TYPE_CHECKING:
    from streambus_broker.coordinators.office import Coordinators
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.raft_transport import RaftTransport

ASK_S = 10.0
_TIMEOUT_S = 2.0
_PARTITIONS_MAX = 5_000


class Ends:
    """Looks up end offsets, and caches those of other brokers' partitions.

    Args:
        node: This broker, which knows the ends of its in-sync replicas.
        coordinators: This broker's coordinators; their groups decide which partitions are asked
            for.
        transport: The connections to other brokers.
    """

    def __init__(self, node: Node, coordinators: Coordinators, transport: RaftTransport) -> None:
        self._node = node
        self._coordinators = coordinators
        self._transport = transport
        self._elsewhere: dict[tuple[str, int], int] = {}

    def of(self, topic: str, partition: int) -> int | None:
        """The offset that the next readable record will have; None where it is not known."""
        if self._is_in_sync(topic, partition):
            return self._node.logs[topic, partition].high_watermark
        return self._elsewhere.get((topic, partition))

    def _is_in_sync(self, topic: str, partition: int) -> bool:
        """Whether this broker has an in-sync replica; any other replica may be hours behind."""
        known = self._node.state.topics.get(topic)
        return (
            (topic, partition) in self._node.logs
            and known is not None
            and partition < len(known.partitions)
            and self._node.config.node_id in known.partitions[partition].in_sync
        )

    async def ask(self) -> None:
        """Ask the leaders of partitions that this broker does not hold in sync."""
        queries: dict[int, list[OffsetQuery]] = {}
        for coordinator in await self._coordinators.all():
            for group in coordinator.shard.groups.values():
                for claim in group.claims.values():
                    if self._is_in_sync(claim.topic, claim.partition):
                        continue
                    topic = self._node.state.topics.get(claim.topic)
                    if topic is not None and claim.partition < len(topic.partitions):
                        leader = topic.partitions[claim.partition].leader
                        query = OffsetQuery(claim.topic, claim.partition, LATEST)
                        queries.setdefault(leader, []).append(query)
        found: dict[tuple[str, int], int] = {}
        for leader, several in queries.items():
            link = self._transport.link(leader)
            if link is not None:
                asked = tuple(dict.fromkeys(several))[:_PARTITIONS_MAX]
                with contextlib.suppress(PeerError, TimeoutError):
                    answer = await link.request(
                        ListOffsetsRequest(asked), ListOffsetsResponse, _TIMEOUT_S
                    )
                    for query, one in zip(asked, answer.partitions, strict=True):
                        if not one.error:
                            found[query.topic, query.partition] = one.offset
        self._elsewhere = found
