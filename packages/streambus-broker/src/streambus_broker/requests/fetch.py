"""FETCH: read partitions up to the high watermark, waiting if too few bytes are available.

Readers of committed records get the batches below the stable offset, except aborted batches. So
they have nothing to filter. The response gives the offset at which to continue after omitted
records.

`requests.fetch_loop` decides when to read, and `FetchApi.read_partition` reads.

A leader redirects consumers to the closest replica (KIP-392), and followers serve them. A follower
serves only consumers that name their rack, because only those consumers fall back to the leader
automatically. A follower serves only up to its own high watermark. A consumer that is ahead of the
follower's high watermark waits at the follower until the leader reports a higher watermark.
"""

from __future__ import annotations

from functools import cache, partial
from typing import TYPE_CHECKING, Any

import msgpack

from streambus_broker.controller.truncations import first_lost_offset
from streambus_broker.errors import RemotePendingError, RemoteReadError
from streambus_broker.invariants import ensures
from streambus_broker.log.remote_reads import STILL_PENDING
from streambus_broker.log.transactions import filter_committed
from streambus_broker.network.calls import Call, encode_generic
from streambus_broker.network.connection import response_frame
from streambus_broker.network.duplicate_entries import check_duplicate_partitions
from streambus_broker.partitions.consumer_sessions import NO_REPLICA, failed_fetch
from streambus_broker.partitions.replica_selector import InSyncReplica, closest_replica
from streambus_broker.requests import invariants
from streambus_broker.requests.full_fetch import (
    FullFetch,
    is_long_poll,
)
from streambus_broker.requests.native_session import end_wait, fetch_in_session
from streambus_broker.requests.session_fetch import PendingFetch, SessionFetch
from streambus_broker.requests.standing_fetch import StandingFetch
from streambus_protocol import (
    FRAME_BYTES_MAX,
    ApiKey,
    ErrorCode,
    FetchedPartition,
    FetchRequest,
    FetchResponse,
    encode_message,
    plain_fetched,
)
from streambus_storage import StorageError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from streambus_broker.log.delayed_fetch import Wait
    from streambus_broker.log.partition import PartitionLog
    from streambus_broker.network.scheduler import Flow
    from streambus_broker.partitions.consumer_sessions import FetchPosition, ReadOptions
    from streambus_broker.partitions.leader import LeaderReplication
    from streambus_broker.partitions.node import Node

_FETCH = ApiKey.FETCH
_FRAME_OVERHEAD_BYTES = 256 * 1024  # reserved in a frame for everything but records
_FIELD_COUNTS = {0: 5, 1: 6, 2: 7}
"""The number of `FetchedPartition` fields in each API version that predates fetch sessions."""


class FetchApi:
    """Handles FETCH, and keeps its counters.

    Args:
        node: This broker.

    Attributes:
        bytes_max: The limit on the batches of one response.
        shared_read: Replaces `read_partition` while several sessions are woken together.
        record_bytes: Bytes of batches sent.
        delayed_count: Fetches that had to wait.
        redirects: How often a consumer was sent from a leader here to a closer replica.
        follower_reads: Non-empty responses served by follower replicas on this broker.
        follower_read_bytes: Bytes of batches in those responses.
        follower_refusals: Rack-aware fetches rejected by follower replicas on this broker.
    """

    def __init__(self, node: Node) -> None:
        self.record_bytes = self.delayed_count = self.redirects = 0
        self.follower_reads = self.follower_read_bytes = self.follower_refusals = 0
        self._node = node
        self.shared_read: Callable[..., FetchedPartition] | None = None
        self._cached_read = cache(self._read_for_all)
        self.bytes_max = min(
            node.config.fetch_bytes_max,
            node.server.memory.fetch_bytes_max,
            FRAME_BYTES_MAX - _FRAME_OVERHEAD_BYTES,
        )
        node.server.complete_fetches = self._complete_fetches

    def handle(self, call: Call, request: FetchRequest | SessionFetch) -> Any:
        """Serve one request; without a session, the response is the list of its results.

        Raises:
            RefusedError: The request lists too many duplicate partitions.
        """
        if isinstance(request, SessionFetch):
            return PendingFetch(self._node, self, request.session, call, request).start()
        if len(request.partitions) > 1:
            check_duplicate_partitions(request.partitions, self._node.logs)
        if request.session_epoch >= 0:
            return fetch_in_session(self._node, self, call, request)
        if request.ends_wait:
            end_wait(call.connection)
        return FullFetch(self._node, self, call, request).start()

    def _complete_fetches(self, due: list[Wait]) -> None:
        """Wake fetches; a connection's share one turn, as it may get only one in a round."""
        if len(due) == 1:
            due[0].wake()
            return
        in_sessions: list[Wait] = []
        by_flow: dict[Flow, list[Wait]] = {}
        for wait in due:
            if isinstance(wait, (PendingFetch, StandingFetch)):
                in_sessions.append(wait)
            elif wait.flow is None:
                wait.wake()
            else:
                by_flow.setdefault(wait.flow, []).append(wait)
        self.shared_read = self._cached_read  # no log changes while only sessions run
        try:
            _wake_all(in_sessions)
        finally:
            self.shared_read = None
            self._cached_read.cache_clear()
        for flow, waits in by_flow.items():
            self._node.server.scheduler.run(flow, partial(_wake_all, waits))

    def _read_for_all(self, *arguments: Any) -> FetchedPartition:
        return self.read_partition(*arguments)

    # --- replica selection ---------------------------------------------------------------------

    def _can_serve(self, log: PartitionLog, rack: str | None) -> bool:
        """Whether this follower may currently serve a consumer in ``rack``."""
        node = self._node
        replica = node.replicas.get(log.partition_id)
        return rack is not None and replica is not None and node.can_serve_follower_reads(replica)

    def preferred_read_replica(self, log: PartitionLog, offset: int, rack: str) -> int:
        """The preferred read replica for a consumer in ``rack``; NO_REPLICA for none."""
        node = self._node
        replica, registration = node.replicas.get(log.partition_id), node.registration
        if (
            replica is None
            or replica.leading is None
            or registration is None
            or rack == node.config.rack
        ):
            return NO_REPLICA
        leader = InSyncReplica(
            registration.broker_id, registration.rack, serving=True, log_end=log.next_offset
        )
        chosen = closest_replica(rack, offset, leader, self._followers(replica.leading))
        if chosen == registration.broker_id:
            return NO_REPLICA
        self.redirects += 1
        node.fetch_sessions.record_follower_read(chosen)
        return chosen

    def _followers(self, leader_state: LeaderReplication) -> Iterator[InSyncReplica]:
        """The in-sync followers."""
        brokers = self._node.state.brokers
        for broker_id, progress in leader_state.followers.items():
            broker = brokers.get(broker_id)
            if broker is not None and broker_id in leader_state.in_sync:
                serving = not (broker.fenced or broker.leaving)
                yield InSyncReplica(
                    broker_id, broker.rack, serving, progress.fetch_offset, progress.readable_from
                )

    # --- reading -------------------------------------------------------------------------------

    @ensures(invariants.check_fetched)
    def read_partition(
        self,
        wanted: FetchPosition,
        log: PartitionLog | None,
        room_bytes: int,
        request: FetchRequest | ReadOptions,
        first: bool,
    ) -> FetchedPartition:
        """Read one partition; with ``first``, the response's first batch may exceed the limits."""
        topic, partition, offset, leader_epoch, bytes_max = wanted
        node, rack = self._node, request.rack
        if log is None or (
            node.is_lease_expired() if log.leads else not self._can_serve(log, rack)
        ):
            self.follower_refusals += rack is not None and log is not None and not log.leads
            code, detail = node.partition_error(topic, partition)
            return failed_fetch(code, detail)
        if leader_epoch >= 0 and leader_epoch != log.leader_epoch:
            lost = first_lost_offset(node.state.truncations, log.partition_id, leader_epoch)
            return _wrong_epoch(log, leader_epoch, -1 if lost is None else lost)
        committed = request.committed and log.transactions.needs_filtering
        if committed:
            if not log.transactions.is_complete:
                return failed_fetch(*log.incomplete_state_error())
            watermark = log.stable_offset
        else:
            watermark = log.high_watermark
        start = log.earliest_offset
        if not start <= offset <= log.next_offset:
            if offset < start and not log.leads:
                node.fetchers.report_start(log)
            return _out_of_range(log, offset)
        if rack is not None:
            replica = self.preferred_read_replica(log, offset, rack)
            if replica != NO_REPLICA:
                return FetchedPartition(0, None, watermark, start, b"", replica)
        if offset >= watermark or not (first or room_bytes > 0):
            return FetchedPartition(0, None, watermark, start, b"")
        try:
            batches = node.store.read(
                log, offset, min(bytes_max, room_bytes), at_least_one=first, stop_offset=watermark
            )
        except StorageError as error:
            code, detail = node.storage.record_failure("read", error)
            return failed_fetch(code, detail, watermark, start)
        except RemotePendingError:
            if isinstance(request, FetchRequest) and not is_long_poll(request):
                code = ErrorCode.STORAGE_FAILED
                return failed_fetch(code, STILL_PENDING, watermark, start)
            return FetchedPartition(0, None, watermark, start, b"")
        except RemoteReadError as error:
            return failed_fetch(error.code, error.detail, watermark, start)
        next_offset = -1
        if committed or (offset < log.local_start_offset and request.committed):
            aborted = node.store.aborted(log, offset)
            batches, next_offset = filter_committed(aborted, batches, watermark)
        if not log.leads and batches:
            self.follower_reads += 1
            self.follower_read_bytes += len(batches)
        fields = 0, None, watermark, start, batches, NO_REPLICA, next_offset
        return tuple.__new__(FetchedPartition, fields)


def _wake_all(due: list[Wait]) -> None:
    for wait in due:
        wait.wake()


def _out_of_range(log: PartitionLog, offset: int) -> FetchedPartition:
    """The error for an offset outside the log; retriable if a follower may be lagging."""
    watermark, start = log.high_watermark, log.earliest_offset
    detail = f"offset {offset} is not within {start} to {watermark}"
    if offset >= start and not log.leads:
        return failed_fetch(ErrorCode.OFFSET_NOT_AVAILABLE, detail, watermark, start)
    return failed_fetch(ErrorCode.OFFSET_OUT_OF_RANGE, detail, watermark, start)


def _wrong_epoch(log: PartitionLog, leader_epoch: int, lost_offset: int) -> FetchedPartition:
    old = leader_epoch < log.leader_epoch
    code = ErrorCode.FENCED_LEADER_EPOCH if old else ErrorCode.UNKNOWN_LEADER_EPOCH
    detail = f"the leader epoch is {log.leader_epoch}, not {leader_epoch}; refresh the metadata"
    return failed_fetch(code, detail, lost_offset=lost_offset)


def encode_fetched(results: Any, call: Call) -> bytes:
    """Encode the fetch response frame, with a fast path for one partition without an error."""
    version, correlation_id = call.version, call.correlation_id
    if type(results) is FetchResponse:
        return encode_generic(results, call)
    if len(results) == 1 and not call.throttle_ms:
        [result] = results
        plain = plain_fetched(version)
        if plain.covers(result):
            return plain.frame(
                correlation_id, result.high_watermark, result.log_start_offset, result.batches
            )
    if count := _FIELD_COUNTS.get(version):  # the general codec is slow for older versions
        response = msgpack.packb((call.throttle_ms, [result[:count] for result in results]))
    else:
        response = encode_message(FetchResponse(call.throttle_ms, results), version)
    return response_frame(ApiKey.FETCH, version, correlation_id, response)
