"""Sends transaction markers to partition leaders, retrying until each is committed.

One request per leader is in flight at a time, and carries the markers queued since the previous
request. Markers are sent only for committed decisions, so even a deposed coordinator sends the
right outcome.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from streambus_broker.coordinators.entries import State
from streambus_broker.coordinators.roles import check_coordinator
from streambus_broker.errors import RefusedError
from streambus_broker.network.peers import PeerError
from streambus_broker.partitions.markers import write_markers
from streambus_protocol import (
    ErrorCode,
    NamedTuple,
    PartitionAnswer,
    TransactionMarker,
    WriteMarkersRequest,
    WriteMarkersResponse,
)

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Iterable, Sequence

    from streambus_broker.controller.state import ClusterState
    from streambus_broker.coordinators.entries import Participant, TransactionValue
    from streambus_broker.partitions.interfaces import ReleaseOffsets
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.raft_transport import RaftTransport

_MARKERS_MAX = 1_000
_TIMEOUT_S = 15.0
_RETRY_BACKOFF_S = 0.1
_NO_LEADER = -1


def _leader_of(state: ClusterState, participant: Participant) -> int | None:
    """Return a partition's leader id: `_NO_LEADER` if it has no leader, None if it was deleted."""
    partition_id, name, number = participant
    topic = state.topics.get(name)
    if topic is not None and number < len(topic.partitions):
        record = topic.partitions[number]
        if record.partition_id == partition_id:
            return record.leader if record.leader >= 0 else _NO_LEADER
    return None if partition_id < state.cluster.next_partition_id else _NO_LEADER


class _PendingMarker(NamedTuple):
    """A marker that still has to be written to one partition."""

    participant: Participant
    marker: TransactionMarker
    on_marked: Callable[[int], None]
    counts: Callable[[], bool]


class MarkerSender:
    """Sends transaction markers to partition leaders, and retries until they are committed.

    Args:
        node: This broker.
        transport: The connections to other brokers.
        release: Applies a marker to the offsets that a local coordinator holds.

    Attributes:
        write_locally: Writes markers to partitions that this broker leads.
        ended: How many transactions coordinators here have ended, by outcome.
        timed_out: How many transactions were aborted because they were open for too long.
        transport: The connections to other brokers.
    """

    def __init__(self, node: Node, transport: RaftTransport, release: ReleaseOffsets) -> None:
        self.ended = dict.fromkeys((State.COMMITTED, State.ABORTED), 0)
        self.timed_out = 0
        self.write_locally = partial(write_markers, node, release)
        self._node = node
        self.transport = transport
        self._queues: dict[int, list[_PendingMarker]] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}

    def send(
        self,
        transaction_id: int,
        value: TransactionValue,
        coordinator_epoch: int,
        partitions: Iterable[Participant],
        on_marked: Callable[[int], None],
        counts: Callable[[], bool],
    ) -> None:
        """Queue a transaction's markers for its partitions.

        Args:
            transaction_id: The transaction's id.
            value: The transaction's stored state.
            coordinator_epoch: The leader epoch of the caller's log.
            partitions: The partitions that need the marker.
            on_marked: Called with the id of each partition that has committed the outcome, or is
                gone.
            counts: Returns whether the caller is still the coordinator.
        """
        commit = value.state is State.COMMITTED
        for each in partitions:
            marker = TransactionMarker(
                each.partition_id, transaction_id, value.epoch, commit, value.reused,
                coordinator_epoch,
            )  # fmt: skip
            self._enqueue(_PendingMarker(each, marker, on_marked, counts))

    async def serve(self, request: WriteMarkersRequest) -> WriteMarkersResponse:
        """Write the transaction markers that a coordinator on this broker or another one sends.

        Raises:
            RefusedError: This broker's metadata does not name the sender as the coordinator. It may
                have been deposed while its marker was queued.
        """
        check_coordinator(self._node.state, request.broker_id, request.markers)
        return WriteMarkersResponse(await self.write_locally(request.markers))

    def close(self) -> None:
        """Stop sending markers."""
        self._queues.clear()
        for task in self._tasks.values():
            task.cancel()

    def _enqueue(self, pending: _PendingMarker) -> None:
        if self._node.closing or not pending.counts():
            return
        leader = _leader_of(self._node.state, pending.participant)
        if leader is None:
            pending.on_marked(pending.participant.partition_id)
        elif leader == _NO_LEADER:
            self._node.loop.call_later(_RETRY_BACKOFF_S, self._enqueue, pending)
        else:
            self._queues.setdefault(leader, []).append(pending)
            if leader not in self._tasks:
                task = self._node.loop.create_task(self._drain_queue(leader))
                self._tasks[leader] = task

    async def _drain_queue(self, leader: int) -> None:
        """Send queued markers to one leader until its queue is empty."""
        try:
            while queue := self._queues.pop(leader, []):
                batch, rest = queue[:_MARKERS_MAX], queue[_MARKERS_MAX:]
                if rest:
                    self._queues[leader] = rest
                responses = await self._write(leader, [pending.marker for pending in batch])
                for pending, response in zip(batch, responses, strict=True):
                    if response.error:
                        self._node.loop.call_later(_RETRY_BACKOFF_S, self._enqueue, pending)
                    else:
                        pending.on_marked(pending.participant.partition_id)
        finally:
            del self._tasks[leader]

    async def _write(
        self, leader: int, markers: Sequence[TransactionMarker]
    ) -> Sequence[PartitionAnswer]:
        request = WriteMarkersRequest(self._node.config.node_id, tuple(markers))
        try:
            response = await self.transport.request(
                leader, request, WriteMarkersResponse, _TIMEOUT_S, self.serve
            )
        except (PeerError, RefusedError) as error:
            return [PartitionAnswer(error.code or ErrorCode.INTERNAL, str(error))] * len(markers)
        return response.partitions
