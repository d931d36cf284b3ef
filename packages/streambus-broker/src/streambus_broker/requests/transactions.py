"""Requests of producers and operators about transactions.

The coordinator serves them (`streambus_broker.coordinators.txn.state`); other brokers return
NOT_LEADER.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.coordinators.group.names import check_name
from streambus_broker.coordinators.txn.limits import owner_of
from streambus_broker.errors import RefusedError
from streambus_broker.requests.groups import authorize_commit
from streambus_broker.security.principal import user_of
from streambus_protocol import (
    AbortTransactionRequest,
    AbortTransactionResponse,
    BindProducerRequest,
    BindProducerResponse,
    DescribeTransactionsRequest,
    DescribeTransactionsResponse,
    EndTransactionRequest,
    EndTransactionResponse,
    ErrorCode,
    coordination_partition,
    transaction_coordinator,
)

if TYPE_CHECKING:
    from streambus_broker.coordinators.service import CoordinatorService
    from streambus_broker.network.calls import Call
    from streambus_broker.partitions.node import Node


class TransactionsApi:
    """Handles the transaction APIs.

    Args:
        node: This broker.
        coordinators: This broker's coordinators.
    """

    def __init__(self, node: Node, coordinators: CoordinatorService) -> None:
        self._node = node
        self._coordinators = coordinators

    async def bind(self, call: Call, request: BindProducerRequest) -> BindProducerResponse:
        """Handle BIND_PRODUCER: tie the caller's transactions to a member's session."""
        check_name(request.group, self._node.state.cluster.level)
        coordinator = await self._coordinators.wait_loaded(coordination_partition(request.group))
        user, address = user_of(call.connection.principal), call.connection.address
        try:
            coordinator.transactor.authorise(user, request.producer_id, address)
        except RefusedError:
            call.audit_denial(f"producer {request.producer_id}")
            raise
        coordinator.transactor.bind(request, owner_of(user, address))
        await coordinator.committed()
        return BindProducerResponse(0, None)

    async def end(self, call: Call, request: EndTransactionRequest) -> EndTransactionResponse:
        """Handle END_TRANSACTION: commit or abort a producer's transaction."""
        number = transaction_coordinator(request.transaction_id)
        if request.group and coordination_partition(request.group) != number:
            raise RefusedError(
                ErrorCode.INVALID_REQUEST,
                f"transaction {request.transaction_id} and group {request.group!r} have different"
                " coordinators",
            )
        await self._coordinators.wait_loaded(number)
        await self._coordinators.commit_gate.wait_open()
        coordinator = self._coordinators.for_partition(number)
        user = user_of(call.connection.principal)
        try:
            coordinator.transactor.authorise(user, request.transaction_id, call.connection.address)
        except RefusedError:
            call.audit_denial(f"transaction {request.transaction_id}")
            raise
        if request.commit:
            authorize_commit(self._node.state, coordinator, call, request)
        try:
            coordinator.transactor.end(request, owner_of(user, call.connection.address))
        except RefusedError as error:
            if error.code == ErrorCode.TRANSACTION_ENDED:  # a failover could still undo that end
                await coordinator.committed()
            raise
        await coordinator.committed()
        return EndTransactionResponse(0, None)

    async def abort(self, call: Call, request: AbortTransactionRequest) -> AbortTransactionResponse:
        """Handle ABORT_TRANSACTION: abort a transaction at an operator's request."""
        del call
        number = transaction_coordinator(request.transaction_id)
        coordinator = await self._coordinators.wait_loaded(number)
        coordinator.transactor.abort(request.transaction_id, request.epoch, request.partition_id)
        await coordinator.committed()
        return AbortTransactionResponse(0, None)

    async def describe(
        self, call: Call, request: DescribeTransactionsRequest
    ) -> DescribeTransactionsResponse:
        """Describe the transactions that this broker coordinates."""
        del call
        found = []
        numbers = set(map(transaction_coordinator, request.transaction_ids or ()))
        for coordinator in await self._coordinators.all():
            if numbers and coordinator.replica.partition not in numbers:
                continue  # its log may be unavailable
            await coordinator.committed()
            found += coordinator.transactor.describe(request.transaction_ids)
        found.sort(key=lambda each: each.transaction_id)
        return DescribeTransactionsResponse(0, None, tuple(found))
