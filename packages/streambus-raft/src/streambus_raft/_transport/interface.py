"""The interface of a network between servers. It may lose messages.

A transport of your own needs two methods. The core tolerates loss, duplication, delay and
reordering, so a transport need not retry, acknowledge or store anything. It must not change
messages, deliver them to the wrong node, or block the event loop.

A ``Forward`` must not be duplicated: it carries proposals, and a leader recognises only recent
duplicates.

Three members are optional:

- ``payload_bytes_max`` is the largest entry that fits into a message; required if there is a limit.
- ``connection_problem(node_id)`` returns why a node is unreachable, or None. Errors quote it.
- ``is_link_down(sender, receiver)`` returns True if one node is known not to reach another. A
  leader then does not hand over to voters that could not elect a successor.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence
    from contextlib import AbstractAsyncContextManager

    from streambus_raft._model.forwarding import PeerMessage
    from streambus_raft._types import NodeId


class Receiver(Protocol):
    """The server's callback for incoming messages."""

    def receive(self, messages: Sequence[PeerMessage]) -> None:
        """Accept messages addressed to this node. Call on the event loop's thread; never blocks."""


class Transport(Protocol):
    """Carries messages between the servers of one cluster."""

    def running(self, receiver: Receiver) -> AbstractAsyncContextManager[None]:
        """Carry messages while the context is open, and pass incoming messages to ``receiver``."""

    def send(self, to: NodeId, messages: Sequence[PeerMessage]) -> None:
        """Try to deliver messages. Never block and never raise; drop undeliverable messages."""


@dataclass(slots=True)
class TransportMetrics:
    """A transport's counters since its creation.

    If a transport exposes these counters as its ``metrics`` attribute, the server's metrics include
    them.

    Attributes:
        messages_sent: Messages given to the network.
        bytes_sent: Bytes given to the network, including frame headers.
        messages_received: Messages given to the server.
        bytes_received: Bytes of the messages given to the server.
        messages_dropped: Messages not sent, because the peer was unknown, not connected or too
            slow.
        connects: Connections to peers that were opened and accepted.
        refusals: Connections that this node or a peer refused.
        garbage: Connections that were closed because of invalid bytes.
    """

    messages_sent: int = 0
    bytes_sent: int = 0
    messages_received: int = 0
    bytes_received: int = 0
    messages_dropped: int = 0
    connects: int = 0
    refusals: int = 0
    garbage: int = 0
