"""Serves each broker's requests in the order in which it sent them, also across reconnections.

Apart from replication, a broker sends its requests to this broker on a single connection. It
opens a new one only after it has abandoned the previous one, whose data may still arrive. So the
first request on a newer connection closes the older one. Requests follow a completed handshake,
which is why the receiver's connection numbers give the sender's order.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_protocol import RaftMessagesRequest, ReplicaFetchRequest, ReplicaProgressRequest

if TYPE_CHECKING:
    from streambus_broker.network.connection import Connection


class PeerOrder:
    """The current connections of the other brokers."""

    def __init__(self) -> None:
        self._current: dict[int, tuple[Connection, str]] = {}

    def admit(self, connection: Connection, request: Any) -> bool:
        """Whether to serve an inter-broker request; closes a superseded connection."""
        kind = type(request)
        if kind in (ReplicaFetchRequest, ReplicaProgressRequest) or not connection.is_peer:
            return True  # a follower's new fetch session closes its former connection
        sender = request.sender if kind is RaftMessagesRequest else request.broker_id
        other, address = self._current.get(sender, (None, ""))
        if other is connection:
            return True
        # A broker that was started with a duplicate id must not disconnect the rightful one.
        if other is not None and address == connection.address:
            if other.number > connection.number:
                connection.abort()
                return False
            if not other.transport.is_closing():
                other.abort()
        self._current[sender] = (connection, connection.address)
        return True
