"""TIER_REPLICA: the controller asks replicas for their logs, and for repairs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.network.peers import PeerError
from streambus_protocol import EpochStart, NamedTuple, TierReplicaRequest, TierReplicaResponse

if TYPE_CHECKING:
    from streambus_broker.controller.records import PartitionRecord, TopicRecord
    from streambus_broker.controller.state import ClusterState
    from streambus_broker.tiering.context import TierContext

_TIMEOUT_S = 2.0
_NO_REPLICA = TierReplicaResponse(0, False, False, 0, 0, ())


class Partition(NamedTuple):
    """A partition in the metadata."""

    topic: TopicRecord
    number: int

    def __str__(self) -> str:
        return f"{self.topic.name}[{self.number}]"

    @property
    def record(self) -> PartitionRecord:
        """Its id and replicas."""
        return self.topic.partitions[self.number]

    def link_cuts(self) -> list[tuple[int, int]]:
        """The first leader epoch and the offset at which a link's reversal has truncated it."""
        cut = self.topic.copy.cuts.get(self.number) if self.topic.copy else None
        return [(cut.first_epoch, cut.offset)] if cut else []


def partitions_by_id(state: ClusterState) -> dict[int, Partition]:
    """All partitions of the cluster."""
    return {
        record.partition_id: Partition(topic, number)
        for topic in state.topics.values()
        for number, record in enumerate(topic.partitions)
    }


class Replicas:
    """Sends and serves the request."""

    def __init__(self, context: TierContext) -> None:
        self._context = context
        self._node = context.node

    async def serve(self, request: TierReplicaRequest) -> TierReplicaResponse:
        """Describe this broker's replica, and schedule its repair if asked to."""
        replica, repairs = self._node.replicas.get(request.partition_id), self._context.repairs
        if replica is None:
            return _NO_REPLICA
        log, epochs = replica.stored.log, replica.stored.epochs
        if request.repair and log.remote and log.local_start_offset < log.remote.end_offset:
            repairs.setdefault(log.partition_id, set())
        return TierReplicaResponse(
            0, replica.leading is not None, log.partition_id in repairs, log.earliest_offset,
            log.next_offset, tuple(map(EpochStart, epochs.epochs, epochs.starts)),
        )  # fmt: skip

    async def ask_leader(
        self, partition: Partition, *, repair: bool = False
    ) -> TierReplicaResponse | None:
        """The leader's log; None if there is no leader, or it does not respond."""
        record, transport = partition.record, self._context.quorum.transport
        request = TierReplicaRequest(self._node.config.node_id, record.partition_id, repair)
        try:
            found = await transport.request(
                record.leader, request, TierReplicaResponse, _TIMEOUT_S, self.serve
            )
        except PeerError:
            return None
        return found if found.is_leader else None
