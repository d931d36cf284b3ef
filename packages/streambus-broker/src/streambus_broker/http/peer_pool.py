"""Connections to other brokers, over which the HTTP port forwards its callers' requests."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from streambus_broker.network.peers import PeerConnection, PeerError, connect

if TYPE_CHECKING:
    from streambus_broker.partitions.node import Node

_TIMEOUT_S = 3.0


class PeerPool:
    """At most one connection to each broker, opened on first use.

    Args:
        node: This broker, whose identity the connections have.
        retry_s: The time after a failed attempt to connect before the next one.
    """

    def __init__(self, node: Node, retry_s: float) -> None:
        self._node = node
        self._retry_s = retry_s
        self._peers: dict[int, asyncio.Task[PeerConnection]] = {}
        self._retry_at_s: dict[int, float] = {}  # when to retry a failed connection

    async def get(self, broker_id: int) -> PeerConnection:
        """Return the connection to a broker.

        Raises:
            PeerError: The broker is unreachable.
        """
        return await asyncio.shield(self._link(broker_id))

    async def close(self) -> None:
        """Close all connections."""
        for task in self._peers.values():
            task.cancel()
        for link in await asyncio.gather(*self._peers.values(), return_exceptions=True):
            if isinstance(link, PeerConnection):
                link.close()

    def _link(self, broker_id: int) -> asyncio.Task[PeerConnection]:
        """Return the connection to a broker, reconnecting if it was lost."""
        known, now_s = self._peers.get(broker_id), self._node.loop.time()
        if known is not None and known.done():
            has_failed = known.cancelled() or known.exception() is not None
            if (
                now_s >= self._retry_at_s[broker_id]
                if has_failed
                else known.result().closed.is_set()
            ):
                known = None
        if known is None:
            known = self._peers[broker_id] = asyncio.create_task(self._connect(broker_id))
            self._retry_at_s[broker_id] = now_s + self._retry_s
        return known

    async def _connect(self, broker_id: int) -> PeerConnection:
        node = self._node
        record = node.state.brokers.get(broker_id)
        if record is None or record.fenced:
            raise PeerError(f"broker {broker_id} is offline")
        return await connect(
            *node.siblings.route(broker_id, (record.host, record.port)),
            cluster_id=node.state.cluster.cluster_id,
            expect=broker_id,
            timeout_s=_TIMEOUT_S,
            credentials=node.server.credentials,
        )
