"""WriteTxnMarkers, as `kafka-transactions.sh abort` and ``Admin.abortTransaction`` send it.

Kafka writes an abort marker to the named partition only, and the producer can still commit the rest
of its transaction. Here, too, only the named partition changes, but transactions stay atomic:

- A hanging transaction, which its coordinator no longer tracks in the partition, gets the marker.
- A running transaction without other partitions is aborted by its coordinator.
- A running transaction with other partitions, or a committed one, is refused.

Source: KIP-664 (tools for hanging transactions).
"""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import repeat
from typing import TYPE_CHECKING, Any

from streambus_broker.config.features import Feature
from streambus_broker.controller.links import check_not_mirror
from streambus_broker.coordinators.entries import State
from streambus_broker.coordinators.txn.hanging import HangingTransactions
from streambus_broker.errors import RefusedError
from streambus_broker.kafka.group.classic_requests import ClusterHandler
from streambus_broker.kafka.translation import kafka_code
from streambus_broker.network.calls import TimeSlice
from streambus_broker.network.peers import NotConnectedError, PeerError
from streambus_broker.partitions.node import wait_for_commit
from streambus_protocol import (
    COORDINATION_TOPIC,
    AbortTransactionRequest,
    AbortTransactionResponse,
    ApiKey,
    ErrorCode,
    OpenTransaction,
    transaction_coordinator,
)
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages import write_txn_markers

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.partitions.replica import Replica

_TIMEOUT_S = 20.0
_POLL_S = 0.01


class WriteTxnMarkers(ClusterHandler):
    """Aborts transactions that are open in partitions that this broker leads."""

    api = ApiKey.ABORT_TRANSACTION

    async def serve(self, call: Any) -> Any:
        """Abort each transaction, and respond once its partitions have their markers."""
        codes, turn = [], TimeSlice(self.node.server, self.node.steady_s)
        for marker in self.request.markers:
            await turn.yield_if_expired()
            native = AbortTransactionRequest(marker.producer_id)
            codes += await self.pipeline.execute_change(call, native, partial(self._apply, marker))
        return self._response(iter(codes))

    async def _apply(self, marker: Any) -> list[int]:
        codes: list[int] = []
        for topic in marker.topics:
            for number in topic.partition_indexes:
                try:
                    async with asyncio.timeout(_TIMEOUT_S):
                        await self._abort(marker, topic.name, number)
                except RefusedError as error:
                    codes.append(kafka_code(error.code))
                except NotConnectedError:
                    codes.append(kafka_code(ErrorCode.NOT_LEADER))
                except PeerError as error:
                    codes.append(kafka_code(error.code or ErrorCode.NOT_LEADER))
                except TimeoutError:
                    codes.append(KafkaErrorCode.REQUEST_TIMED_OUT)
                else:
                    codes.append(0)
        return codes

    async def _abort(self, marker: Any, topic: str, number: int) -> None:
        """Make sure that a producer has no open transaction of the marker's epoch in a partition.

        Raises:
            RefusedError: The marker is invalid, the abort is not atomic, or a leader changed.
            PeerError: The coordinator on another broker refuses, or does not respond.
        """
        if marker.transaction_result:
            raise RefusedError(ErrorCode.INVALID_REQUEST, "only a producer can commit")
        check_not_mirror(self.node.state, topic)
        replica, producer_id = self.node.leader_replica(topic, number), marker.producer_id
        epoch = self._open_epoch(replica, producer_id)
        latest = replica.stored.log.producers.epoch_of(producer_id) if epoch is None else epoch
        if marker.producer_epoch < latest:
            raise RefusedError(ErrorCode.INVALID_PRODUCER_EPOCH, f"the epoch is {latest}")
        if epoch is not None:
            where = (replica.partition_id, topic, number)
            await self._abort_open(replica, OpenTransaction(producer_id, epoch, *where))
            while self._open_epoch(replica, producer_id) == epoch:
                await asyncio.sleep(_POLL_S)
                replica = self.node.leader_replica(topic, number)
        if problem := await wait_for_commit(self.node, replica, replica.stored.log.next_offset):
            raise RefusedError(ErrorCode.NOT_LEADER, problem)

    def _open_epoch(self, replica: Replica, producer_id: int) -> int | None:
        """The epoch of a producer's open transaction in a partition; None if it has none."""
        if replica.topic == COORDINATION_TOPIC:
            shard = self.groups.coordinators.for_partition(replica.partition).shard
            pending = shard.transactions.pending.items()
            return next((one.epoch for (_, each), one in pending if each == producer_id), None)
        log = replica.stored.log
        if not log.transactions.is_complete:
            raise RefusedError(*log.incomplete_state_error())
        return log.producers.epoch_of(producer_id) if producer_id in log.transactions.open else None

    async def _abort_open(self, replica: Replica, found: OpenTransaction) -> None:
        """Abort a running transaction at its coordinator, or a hanging one in the partition."""
        coordinators = self.groups.coordinators
        hanging = HangingTransactions(self.node, coordinators, coordinators.markers.transport)
        last_write = hanging.open_transactions(replica).get(found)
        topic = self.node.state.topics.get(COORDINATION_TOPIC)
        if topic is None or last_write is None:
            raise RefusedError(ErrorCode.NOT_LEADER, "the transaction has no coordinator")
        leader = topic.partitions[transaction_coordinator(found.transaction_id)].leader
        [state] = await hanging.outcomes(leader, [found])
        if state == State.COMMITTED:
            raise RefusedError(ErrorCode.TRANSACTION_ENDED, "the transaction was committed")
        if state == State.ABORTED:
            await hanging.write_marker(found, last_write, commit=False)
        else:
            request = AbortTransactionRequest(found.transaction_id, found.epoch, found.partition_id)
            await self._abort_at_coordinator(leader, request)

    async def _abort_at_coordinator(self, leader: int, request: AbortTransactionRequest) -> None:
        """Have the coordinator abort, unless the transaction has another epoch or partition."""
        coordinators = self.groups.coordinators
        number = transaction_coordinator(request.transaction_id)

        async def serve(_: AbortTransactionRequest) -> AbortTransactionResponse:
            transactor = (await coordinators.wait_loaded(number)).transactor
            transactor.abort(request.transaction_id, request.epoch, request.partition_id)
            return AbortTransactionResponse(0, None)

        if self.node.state.brokers[leader].level_max < Feature.CHECKED_ABORTS.level:
            raise RefusedError(ErrorCode.UNSUPPORTED_VERSION, f"upgrade broker {leader} first")
        transport = coordinators.markers.transport
        await transport.request(leader, request, AbortTransactionResponse, _TIMEOUT_S, serve)

    def to_response(self, found: Any, throttle_ms: int) -> Any:
        """Return the response unchanged; it has no field for a throttle time."""
        del throttle_ms
        return found

    def error_response(self, code: KafkaErrorCode) -> Any:
        """Build a response with the same error for every partition."""
        return self._response(repeat(code))

    def _response(self, codes: Iterator[int]) -> write_txn_markers.WriteTxnMarkersResponse:
        row = write_txn_markers.WritableTxnMarkerPartitionResult
        results = []
        for marker in self.request.markers:
            topics = tuple(
                write_txn_markers.WritableTxnMarkerTopicResult(
                    name, tuple(row(number, next(codes)) for number in numbers)
                )
                for name, numbers in marker.topics
            )
            results.append(write_txn_markers.WritableTxnMarkerResult(marker.producer_id, topics))
        return write_txn_markers.WriteTxnMarkersResponse(tuple(results))
