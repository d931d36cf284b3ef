"""Adds this broker's partitions to transactions before they accept transactional records."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_broker.coordinators.roles import check_leader
from streambus_broker.errors import RefusedError
from streambus_broker.network.peers import PeerError
from streambus_protocol import (
    COORDINATION_TOPIC,
    EnlistRequest,
    EnlistResponse,
    ErrorCode,
    PartitionAnswer,
    transaction_coordinator,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from streambus_broker.coordinators.coordinator import Coordinator
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.raft_transport import RaftTransport
    from streambus_protocol import Enlistment

_TIMEOUT_S = 5.0


class AddPartitionsManager:
    """Adds partitions to transactions, at local and remote coordinators.

    Args:
        node: This broker.
        wait_loaded: Returns the local coordinator of a partition, once it has loaded.
        transport: The connections to other brokers.
    """

    def __init__(
        self,
        node: Node,
        wait_loaded: Callable[[int], Awaitable[Coordinator]],
        transport: RaftTransport,
    ) -> None:
        self._node = node
        self._wait_loaded = wait_loaded
        self._transport = transport

    async def add_to_transaction(self, requested: Sequence[Enlistment]) -> list[PartitionAnswer]:
        """Ask each transaction's coordinator to add the requested partitions.

        The results are in request order.
        """
        by_coordinator: dict[int, list[Enlistment]] = {}
        for each in requested:
            number = transaction_coordinator(each.transaction_id)
            by_coordinator.setdefault(number, []).append(each)
        if len(by_coordinator) == 1:  # the usual case needs no task
            return list(await self._send_to_coordinator(next(iter(by_coordinator)), requested))
        found = await asyncio.gather(
            *(self._send_to_coordinator(number, batch) for number, batch in by_coordinator.items())
        )
        responses = {
            each: response
            for batch, results in zip(by_coordinator.values(), found, strict=True)
            for each, response in zip(batch, results, strict=True)
        }
        return [responses[each] for each in requested]

    async def _send_to_coordinator(
        self, number: int, requested: Sequence[Enlistment]
    ) -> Sequence[PartitionAnswer]:
        node = self._node
        topic = node.state.topics.get(COORDINATION_TOPIC)
        leader = -1 if topic is None else topic.partitions[number].leader
        request = EnlistRequest(node.config.node_id, tuple(requested))
        try:
            sent = self._transport.request(leader, request, EnlistResponse, _TIMEOUT_S, self.serve)
            return (await sent).partitions
        except RefusedError as error:
            return [PartitionAnswer(error.code, error.detail)] * len(requested)
        except PeerError as error:
            detail = f"the transaction's coordinator did not respond: {error}"
            return [PartitionAnswer(ErrorCode.LEADER_NOT_AVAILABLE, detail)] * len(requested)

    async def serve(self, request: EnlistRequest) -> EnlistResponse:
        """Add partitions to their transactions at a coordinator on this broker.

        Raises:
            RefusedError: The coordinator is on another broker, this broker or the sender has stale
                metadata, or the write's outcome is unknown.
        """
        if not request.partitions:
            return EnlistResponse(())
        numbers = {transaction_coordinator(each.transaction_id) for each in request.partitions}
        if len(numbers) > 1:
            detail = "the transactions have different coordinators"
            raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
        coordinator = await self._wait_loaded(numbers.pop())
        check_leader(self._node.state, request.broker_id, request.partitions)
        responses = coordinator.transactor.add_to_transaction(request.partitions)
        await coordinator.committed()
        return EnlistResponse(tuple(responses))
