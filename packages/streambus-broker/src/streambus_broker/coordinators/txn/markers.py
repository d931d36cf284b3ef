"""Sends transaction markers to partition leaders, retrying until each is committed.

Rules:
    1. Markers are sent only for committed decisions, so even a deposed coordinator sends the right
       outcome.
    2. A leader has one queue for first attempts and one for retries, each with one request in
       flight. So the retries for an unavailable partition delay no other partition.
    3. A Kafka producer's next transaction may have the same id and epoch, so a late copy of a
       marker must be refused. By then a retry was confirmed. If the same two brokers exchanged the
       retry, the copy has a lower request number. Otherwise it names an earlier epoch of the
       partition or of the coordinator. Nothing is stored: no request outlives its receiver.
"""

from __future__ import annotations

import itertools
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
_POLL_STEP_S, _POLL_S_MAX = 0.005, 0.5
"""The pause before asking again about an uncommitted marker grows by a step with each attempt."""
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
    attempts: int = 0


class _QueueKey(NamedTuple):
    leader: int
    is_retry: bool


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
        self._queues: dict[_QueueKey, list[_PendingMarker]] = {}
        self._tasks: dict[_QueueKey, asyncio.Task[None]] = {}
        self._sequence = itertools.count()
        self._last_served: dict[int, tuple[int, int]] = {}  # the request number, by sender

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
                have been deposed while its marker was queued. Or the request is late or repeated.
        """
        check_coordinator(self._node.state, request.broker_id, request.markers)
        if request.sequence >= 0:
            number = (request.broker_epoch, request.sequence)
            if number <= self._last_served.get(request.broker_id, (-1, -1)):
                raise RefusedError(ErrorCode.FENCED_LEADER_EPOCH, "a later request was served")
            self._last_served[request.broker_id] = number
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
            key = _QueueKey(leader, pending.attempts > 0)
            record = self._node.state.partition(*pending.participant[1:])
            marker = pending.marker._replace(leader_epoch=record.leader_epoch)
            self._queues.setdefault(key, []).append(pending._replace(marker=marker))
            if key not in self._tasks:
                self._tasks[key] = self._node.loop.create_task(self._drain_queue(key))

    async def _drain_queue(self, key: _QueueKey) -> None:
        """Send the markers of one queue until it is empty."""
        try:
            # A former coordinator's marker must not get a higher number than its successor's.
            while queue := [each for each in self._queues.pop(key, ()) if each.counts()]:
                batch, rest = queue[:_MARKERS_MAX], queue[_MARKERS_MAX:]
                if rest:
                    self._queues[key] = rest
                responses = await self._write(key.leader, [pending.marker for pending in batch])
                for pending, response in zip(batch, responses, strict=True):
                    if response.error:
                        self._retry(pending, response.error)
                    elif pending.counts():
                        pending.on_marked(pending.participant.partition_id)
        finally:
            del self._tasks[key]

    def _retry(self, pending: _PendingMarker, code: int) -> None:
        pause_s = _RETRY_BACKOFF_S
        if code == ErrorCode.REQUEST_TIMED_OUT:
            pause_s = min(pending.attempts * _POLL_STEP_S, _POLL_S_MAX)
        retry = pending._replace(attempts=pending.attempts + 1)
        self._node.loop.call_later(pause_s, self._enqueue, retry)

    async def _write(
        self, leader: int, markers: Sequence[TransactionMarker]
    ) -> Sequence[PartitionAnswer]:
        own = self._node.state.broker(self._node.config.node_id)
        request = WriteMarkersRequest(
            own.broker_id, tuple(markers), own.epoch, next(self._sequence)
        )
        try:
            response = await self.transport.request(
                leader, request, WriteMarkersResponse, _TIMEOUT_S, self.serve
            )
        except (PeerError, RefusedError) as error:
            return [PartitionAnswer(error.code or ErrorCode.INTERNAL, str(error))] * len(markers)
        return response.partitions
