"""A network within one event loop."""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from streambus_raft._arguments import check_setting
from streambus_raft._transport.interface import TransportMetrics
from streambus_raft.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

    from streambus_raft._model.forwarding import PeerMessage
    from streambus_raft._transport.interface import Receiver
    from streambus_raft._types import NodeId


class MemoryNetwork:
    """An in-memory network of transports. Tests can cut and heal the connections.

    Messages are immutable, so they are not copied.
    """

    def __init__(self) -> None:
        self._receivers: dict[int, Receiver] = {}
        self._blocked_links: set[tuple[int, int]] = set()

    def transport(self, node_id: int) -> MemoryTransport:
        """Make the transport of a node.

        Raises:
            ConfigError: ``node_id`` is out of range.
        """
        check_setting("node_id", node_id, 1)
        return MemoryTransport(self, node_id)

    def cut(self, sender: int, receiver: int) -> None:
        """Drop all messages from ``sender`` to ``receiver``; the other direction still works."""
        self._blocked_links.add((sender, receiver))

    def isolate(self, node_id: int) -> None:
        """Cut a node off from all running nodes, in both directions."""
        for other in self._receivers:
            self.cut(node_id, other)
            self.cut(other, node_id)

    def heal(self) -> None:
        """Restore all links that :meth:`cut` or :meth:`isolate` disconnected."""
        self._blocked_links.clear()


class MemoryTransport:
    """The ``Transport`` of one node within a :class:`MemoryNetwork`."""

    def __init__(self, network: MemoryNetwork, node_id: int) -> None:
        self._network = network
        self._node_id = node_id
        self.metrics = TransportMetrics()

    @asynccontextmanager
    async def running(self, receiver: Receiver) -> AsyncIterator[None]:
        """See ``Transport``.

        Raises:
            ConfigError: the node is running already.
        """
        receivers = self._network._receivers
        if self._node_id in receivers:
            raise ConfigError(f"node {self._node_id} is running already")
        receivers[self._node_id] = receiver
        try:
            yield
        finally:
            del receivers[self._node_id]

    def is_link_down(self, sender: int, receiver: int) -> bool:
        """Whether the network drops the messages from ``sender`` to ``receiver``."""
        return (sender, receiver) in self._network._blocked_links

    def send(self, to: NodeId, messages: Sequence[PeerMessage]) -> None:
        """See ``Transport``."""
        receiver = self._network._receivers.get(to)
        if receiver is None or (self._node_id, to) in self._network._blocked_links:
            self.metrics.messages_dropped += len(messages)
            return
        self.metrics.messages_sent += len(messages)
        receiver.receive(messages)
