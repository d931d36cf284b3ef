"""Ends hanging transactions: those that are open in a partition, and lack a coordinator.

A coordinator stops tracking a partition once the partition has committed the transaction's marker.
An unclean election can later remove the marker. Readers of committed records would then wait
forever. So a leader asks the coordinator about each transaction that stays open, and writes a
missing marker.

Source: KIP-664, finding and aborting hanging transactions.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING

from streambus_broker.coordinators.entries import State
from streambus_broker.coordinators.txn.state import HANGING_S
from streambus_broker.errors import RefusedError
from streambus_broker.network.peers import PeerError
from streambus_protocol import (
    COORDINATION_TOPIC,
    CheckTransactionsRequest,
    CheckTransactionsResponse,
    ErrorCode,
    OpenTransaction,
    TransactionMarker,
    transaction_coordinator,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from streambus_broker.coordinators.service import CoordinatorService
    from streambus_broker.partitions.node import Node
    from streambus_broker.partitions.replica import Replica
    from streambus_broker.quorum.raft_transport import RaftTransport

CHECK_S = HANGING_S
"""The interval between checks for hanging transactions."""
_TIMEOUT_S = 5.0
_IDLE_INTERVAL_S = 3600.0
_REQUESTED_MAX = 1_000


async def resolve_outcomes(
    coordinators: CoordinatorService, request: CheckTransactionsRequest
) -> CheckTransactionsResponse:
    """Look up or decide the outcome of transactions at a coordinator on this broker.

    Raises:
        RefusedError: The coordinator is on another broker, or its decision is not committed.
    """
    if not (requested := request.transactions):
        return CheckTransactionsResponse(())
    numbers = {transaction_coordinator(each.transaction_id) for each in requested}
    if len(numbers) != 1:
        raise RefusedError(
            ErrorCode.INVALID_REQUEST,
            "one request cannot check transactions of different coordinators",
        )
    coordinator = await coordinators.wait_loaded(numbers.pop())
    states = tuple(coordinator.transactor.resolve_hanging(each).value for each in requested)
    await coordinator.committed()
    return CheckTransactionsResponse(states)


class HangingTransactions:
    """Checks the idle transactions of the partitions that this broker leads.

    Args:
        node: This broker.
        coordinators: This broker's coordinators.
        transport: The connections to other brokers.
    """

    def __init__(
        self, node: Node, coordinators: CoordinatorService, transport: RaftTransport
    ) -> None:
        self._node = node
        self._coordinators = coordinators
        self._transport = transport
        self._last_writes: dict[OpenTransaction, object] = {}

    async def check(self) -> float | None:
        """Check the transactions that have not changed since the previous call.

        Returns:
            Seconds until the next call, or None for the default interval once the coordination log
            exists.
        """
        topic = self._node.state.topics.get(COORDINATION_TOPIC)
        if topic is None:
            return _IDLE_INTERVAL_S
        before, self._last_writes = self._last_writes, {}
        for replica in self._node.replicas.values():
            self._last_writes |= self.open_transactions(replica)
        idle: dict[int, list[OpenTransaction]] = {}
        for each, last_write in self._last_writes.items():
            number = transaction_coordinator(each.transaction_id)
            may_be_lost = topic.partitions[number].partition_id in self._node.state.truncations
            if may_be_lost or before.get(each) == last_write:
                idle.setdefault(number, []).append(each)
        checks = [
            self._check(topic.partitions[number].leader, transactions[first:][:_REQUESTED_MAX])
            for number, transactions in idle.items()
            for first in range(0, len(transactions), _REQUESTED_MAX)
        ]
        await asyncio.gather(*checks)  # an unavailable coordinator must not delay the others
        return None

    def open_transactions(self, replica: Replica | None) -> dict[OpenTransaction, object]:
        """The open transactions of a leader replica, each with a token that changes on writes."""
        if replica is None or replica.leading is None or replica.stored.log.settings.importing:
            return {}
        log, where = replica.stored.log, (replica.partition_id, replica.topic, replica.partition)
        found: dict[OpenTransaction, object] = {}
        if replica.topic == COORDINATION_TOPIC:
            try:
                pending = self._coordinators.for_partition(
                    replica.partition
                ).shard.transactions.pending
            except RefusedError:
                return {}
            for (_, transaction_id), value in pending.items():
                key = OpenTransaction(transaction_id, value.epoch, *where)
                found[key] = (found.get(key), log.leader_epoch, value)
        elif log.transactions.open:
            for producer_id, epoch, last_batch in log.producers.last_batches():
                if producer_id in log.transactions.open:
                    key = OpenTransaction(producer_id, epoch, *where)
                    found[key] = (log.leader_epoch, last_batch)
        return found

    async def _check(self, broker_id: int, requested: Sequence[OpenTransaction]) -> None:
        try:
            states = await self.outcomes(broker_id, requested)
        except (RefusedError, PeerError):
            return  # the next call asks again
        for each, state in zip(requested, states, strict=True):
            if state != State.OPEN:
                commit = state == State.COMMITTED
                await self.write_marker(each, self._last_writes[each], commit=commit)

    async def outcomes(self, broker_id: int, requested: Sequence[OpenTransaction]) -> Sequence[str]:
        """Run `resolve_outcomes` on the broker that coordinates the transactions.

        Raises:
            RefusedError, PeerError: The coordinator is not available.
        """
        request = CheckTransactionsRequest(self._node.config.node_id, tuple(requested))
        serve = partial(resolve_outcomes, self._coordinators)
        response = await self._transport.request(
            broker_id, request, CheckTransactionsResponse, _TIMEOUT_S, serve
        )
        return response.states

    async def write_marker(
        self, requested: OpenTransaction, last_write: object, *, commit: bool
    ) -> None:
        """Write a marker, unless the transaction ended or got new records after ``last_write``."""
        node = self._node
        replica = node.replicas.get(requested.partition_id)
        if self.open_transactions(replica).get(requested) != last_write:
            return
        node.cluster_logger.warning(
            "transaction", "ending a hanging transaction; its marker or its outcome was lost",
            transaction=requested.transaction_id, topic=requested.topic,
            partition=requested.partition, outcome="committed" if commit else "aborted",
        )  # fmt: skip
        # With ``reused``, the marker is appended at once, before another batch can arrive.
        marker = TransactionMarker(
            requested.partition_id, requested.transaction_id, requested.epoch, commit, reused=True
        )
        await self._coordinators.markers.write_locally([marker])
