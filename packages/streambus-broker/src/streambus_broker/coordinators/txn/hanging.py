"""Ends hanging transactions: those that are open in a partition, and lack a coordinator.

A coordinator stops tracking a partition once the partition has committed the transaction's marker.
An unclean election can later remove the marker. Readers of committed records would then wait
forever. So a leader asks the coordinator about each transaction that stays open, and writes a
missing marker. The response also tells health that a long transaction is within its timeout, which
only the coordinator knows.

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
_CONFIRMATION_S = 3 * CHECK_S  # outlasts a check that fails while the coordinator moves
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
    """Checks the long transactions of the partitions that this broker leads.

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
        # By partition id: the oldest open transaction's id and first offset.
        self._oldest: dict[int, tuple[int, int]] = {}
        self._confirmed_s: dict[int, float] = {}

    def is_confirmed(self, replica: Replica) -> bool:
        """Whether a coordinator has recently confirmed that it will end the oldest transaction."""
        confirmed_s = self._confirmed_s.get(replica.partition_id)
        return confirmed_s is not None and self._node.loop.time() - confirmed_s < _CONFIRMATION_S

    async def check(self) -> float | None:
        """Check the transactions that were idle, or blocked readers, since the previous call.

        Returns:
            Seconds until the next call, or None for the default interval once the coordination log
            exists.
        """
        topic = self._node.state.topics.get(COORDINATION_TOPIC)
        if topic is None:
            return _IDLE_INTERVAL_S
        before, self._last_writes = self._last_writes, {}
        oldest_before, self._oldest = self._oldest, {}
        for replica in self._node.replicas.values():
            self._last_writes |= self.open_transactions(replica)
            if opened := replica.stored.log.transactions.open:
                self._oldest[replica.partition_id] = next(iter(opened.items()))
        blocked = {key for key, oldest in self._oldest.items() if oldest_before.get(key) == oldest}
        self._confirmed_s = {key: s for key, s in self._confirmed_s.items() if key in self._oldest}
        suspects: dict[int, list[OpenTransaction]] = {}
        for each, last_write in self._last_writes.items():
            number = transaction_coordinator(each.transaction_id)
            may_be_lost = topic.partitions[number].partition_id in self._node.state.truncations
            is_blocking = each.partition_id in blocked and self._is_oldest(each)
            if may_be_lost or is_blocking or before.get(each) == last_write:
                suspects.setdefault(number, []).append(each)
        checks = [
            self._check(topic.partitions[number].leader, transactions[first:][:_REQUESTED_MAX])
            for number, transactions in suspects.items()
            for first in range(0, len(transactions), _REQUESTED_MAX)
        ]
        await asyncio.gather(*checks)  # an unavailable coordinator must not delay the others
        return None

    def _is_oldest(self, transaction: OpenTransaction) -> bool:
        oldest = self._oldest.get(transaction.partition_id)
        return oldest is not None and oldest[0] == transaction.transaction_id

    def _can_be_ended(self, transaction: OpenTransaction) -> bool:
        """Whether its coordinator has enough in-sync replicas to store an outcome."""
        state, number = self._node.state, transaction_coordinator(transaction.transaction_id)
        topic = state.topics.get(COORDINATION_TOPIC)
        if topic is None:
            return False
        live = set(topic.partitions[number].in_sync).intersection(state.live_brokers)
        return len(live) >= state.min_in_sync(topic, number)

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
        except RefusedError, PeerError:
            return  # the next call asks again
        for each, state in zip(requested, states, strict=True):
            if state != State.OPEN:
                commit = state == State.COMMITTED
                await self.write_marker(each, self._last_writes[each], commit=commit)
            elif self._is_oldest(each) and self._can_be_ended(each):
                self._confirmed_s[each.partition_id] = self._node.loop.time()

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
