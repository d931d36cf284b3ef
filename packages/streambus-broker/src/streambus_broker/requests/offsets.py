"""LIST_OFFSETS and OFFSET_FOR_LEADER_EPOCH: look up offsets by timestamp or leader epoch."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

from streambus_broker.errors import RefusedError
from streambus_broker.network.calls import TimeSlice
from streambus_protocol import (
    EARLIEST,
    LATEST,
    MAX_TIMESTAMP,
    EpochEndOffset,
    ErrorCode,
    FoundOffset,
    ListOffsetsRequest,
    ListOffsetsResponse,
    OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochResponse,
    ProtocolError,
)
from streambus_storage import StorageError

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from streambus_broker.network.calls import Call
    from streambus_broker.network.steps import Steps
    from streambus_broker.partitions.node import Node
    from streambus_protocol import OffsetQuery


class OffsetsApi:
    """Handles the offset lookups.

    Args:
        node: This broker.
    """

    def __init__(self, node: Node) -> None:
        self._node = node

    def list_offsets(
        self, call: Call, request: ListOffsetsRequest
    ) -> ListOffsetsResponse | Coroutine[Any, Any, ListOffsetsResponse]:
        """LIST_OFFSETS: earliest, latest, by timestamp, and the largest timestamp.

        Each timestamp lookup decodes a batch, so a large request yields to the event loop.
        """
        found: list[FoundOffset] = []
        time_slice = TimeSlice(self._node.server, self._node.steady_s)
        for query in request.partitions:
            if found and time_slice.is_expired:
                return self._find_remaining(call, request, found, time_slice)
            found.append(self._find(query, committed=request.committed))
        return ListOffsetsResponse(tuple(found))

    async def _find_remaining(
        self,
        call: Call,
        request: ListOffsetsRequest,
        found: list[FoundOffset],
        time_slice: TimeSlice,
    ) -> ListOffsetsResponse:
        """Serve the remaining queries, yielding to other requests in between.

        Raises:
            RefusedError: The client has left.
        """
        for query in request.partitions[len(found) :]:
            await time_slice.yield_if_expired()
            if call.connection.transport.is_closing():
                raise RefusedError(ErrorCode.REQUEST_TIMED_OUT, "the client has disconnected")
            found.append(self._find(query, committed=request.committed))
        return ListOffsetsResponse(tuple(found))

    def offsets_for_leader_epoch(
        self, call: Call, request: OffsetForLeaderEpochRequest
    ) -> OffsetForLeaderEpochResponse | Coroutine[Any, Any, OffsetForLeaderEpochResponse]:
        """OFFSET_FOR_LEADER_EPOCH: where the records of a leader epoch end (KIP-101)."""
        del call
        return TimeSlice(self._node.server, self._node.steady_s).start(self._epoch_ends(request))

    def _epoch_ends(
        self, request: OffsetForLeaderEpochRequest
    ) -> Steps[OffsetForLeaderEpochResponse]:
        found = []
        for topic, partition, epoch in request.partitions:
            yield
            replica = self._node.find_replica(topic, partition)
            if replica is None or replica.leading is None:
                found.append(EpochEndOffset(*self._node.partition_error(topic, partition), -1, -1))
                continue
            end = replica.stored.epochs.end_offset_for(epoch, replica.stored.log.next_offset)
            found.append(EpochEndOffset(0, None, end.epoch, end.end_offset))
        return OffsetForLeaderEpochResponse(tuple(found))

    def _find(self, query: OffsetQuery, *, committed: bool) -> FoundOffset:
        topic, partition, timestamp_ms = query
        node = self._node
        replica = self._node.find_replica(topic, partition)
        if replica is None or replica.leading is None or node.is_lease_expired():
            return FoundOffset(*node.partition_error(topic, partition), -1, -1, -1)
        log, leader_state = replica.stored.log, replica.leading
        end = log.stable_offset if committed else log.high_watermark
        if timestamp_ms == EARLIEST:
            return FoundOffset(0, None, log.earliest_offset, -1, log.leader_epoch)
        if timestamp_ms == LATEST:
            if leader_state.watermark_may_lag():
                # A new leader's end may still be below the end that its predecessor reported.
                code = ErrorCode.OFFSET_NOT_AVAILABLE
                return FoundOffset(code, code.advice, -1, -1, -1)
            return FoundOffset(0, None, end, -1, log.leader_epoch)
        if timestamp_ms < 0 and timestamp_ms != MAX_TIMESTAMP:
            detail = (
                f"invalid timestamp {timestamp_ms}: use 0 or more,"
                " or the special value for earliest, latest or max timestamp"
            )
            return FoundOffset(ErrorCode.INVALID_REQUEST, detail, -1, -1, -1)
        try:
            if timestamp_ms == MAX_TIMESTAMP:
                found = node.store.find_max_timestamp(log)
            else:
                found = node.store.find_timestamp(log, timestamp_ms)
        except StorageError as error:
            return FoundOffset(*node.storage.record_failure("find_timestamp", error), -1, -1, -1)
        except ProtocolError as error:
            return FoundOffset(error.code, str(error), -1, -1, -1)
        if found is None or found.offset >= end:  # not visible to consumers yet (KAFKA-5522)
            return FoundOffset(0, None, -1, -1, -1)
        return FoundOffset(0, None, found.offset, found.timestamp_ms, found.leader_epoch)
