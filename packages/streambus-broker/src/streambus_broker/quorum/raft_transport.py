"""The metadata quorum's messages, carried by brokers' connections to each other's data ports.

Every node opens a connection to every other node, and sends only over its outgoing connections.
While a peer cannot be reached, messages to it are dropped: Raft retransmits.
"""

from __future__ import annotations

import asyncio
import contextlib
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, TypeVar

import msgpack

from streambus_broker.network.peers import (
    NotConnectedError,
    PeerConnection,
    PeerError,
    SupersededError,
    connect,
)
from streambus_protocol import ErrorCode, RaftMessagesRequest
from streambus_raft import (
    AppendReply,
    AppendRequest,
    Codec,
    Forward,
    ForwardRefused,
    Heartbeat,
    HeartbeatReply,
    TransportMetrics,
)
from streambus_raft.errors import MessageError, MessageMalformedError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence

    from streambus_broker.security.credentials import Credentials
    from streambus_raft import NodeId, PeerMessage, Receiver

_RequestT = TypeVar("_RequestT", bound=tuple[Any, ...])
_ResponseT = TypeVar("_ResponseT", bound=tuple[Any, ...])

_BACKOFF_S_MIN, _BACKOFF_S_MAX = 0.05, 0.4
_TIMEOUT_S = 2.0
_PROBE_S, _PROBE_TIMEOUT_S = 1.0, 1.0
"""The interval and the timeout of the probes that detect dead connections.

A connection can die silently, for instance when a firewall drops its state. Raft replies arrive on
a different connection, and TCP needs a quarter of an hour to notice. Without probes the leader
could not reach the node during that time.
"""
_SPARE_PROBES_PER_S = 8
"""The limit for a node's probes of all connections that it does not depend on.

Probing every connection each second would grow with the square of the cluster's size.
"""
_RESPONSES = (HeartbeatReply, AppendReply)
"""The reply types that prove that the outgoing connection to their sender works.

The replies themselves arrive on the incoming connection.
"""
_LEADER_MESSAGES = (AppendRequest, Heartbeat)
"""The messages with which a leader changes or commits another node's log."""
_FORWARD, _REFUSED, _CORE = b"f", b"r", b"c"


class RaftTransport:
    """Sends Raft messages over inter-broker connections; implements ``Transport``.

    Args:
        node_id: This node.
        group: The name of the Raft group.
        cluster_id: Returns the cluster id; empty while it is unknown.
        gone: Called with a node whose connection broke and whose address refuses new ones.
        may_lead: Returns whether the local log belongs to the cluster with a given id. Used while
            this node does not know its own cluster id.
        route: Returns where to dial a node that has a given address; may raise `PeerError`.
        handshake: Checks a new connection before it is used; raises `PeerError` to reject it.
        complain: Called once for each reason why a node cannot be reached.
        credentials: This broker's certificates; None connects without TLS.

    Attributes:
        metrics: Counters of messages and connections.
        problems: For each unreachable node, the reason.
        peer_ips: For each node, the IP address of the latest connection to it.
        was_removed: Whether a peer has rejected this broker's certificate because this broker was
            removed from the cluster.
        on_superseded: Called when a peer belongs to a recovered cluster that has replaced this
            broker's cluster.
        on_activity: Called when messages of another node arrive, so that periodic work can run
            without waking the process separately.
        depends_on: Returns whether a dead connection to a node must be detected at once.
        should_deliver: Returns whether an incoming message should be passed to Raft.
        before_acknowledge: Called with the index up to which this node is about to acknowledge
            entries.
    """

    def __init__(
        self,
        node_id: int,
        group: str,
        cluster_id: Callable[[], str],
        gone: Callable[[int], None],
        *,
        may_lead: Callable[[str], bool],
        route: Callable[[int, tuple[str, int]], tuple[str, int]],
        handshake: Callable[[PeerConnection], Awaitable[None]],
        complain: Callable[[int, str], None],
        credentials: Credentials | None,
    ) -> None:
        self.metrics = TransportMetrics()
        self.problems: dict[int, str] = {}
        self.is_other_cluster: dict[int, bool] = {}  # for each entry of `problems`
        self.peer_ips: dict[int, str] = {}
        self.was_removed = False
        self.on_superseded: Callable[[SupersededError], None] = lambda _error: None
        self.on_activity: Callable[[], None] = lambda: None
        self.depends_on: Callable[[int], bool] = lambda _node_id: True
        self.should_deliver: Callable[[PeerMessage], bool] = lambda _message: True
        self.before_acknowledge: Callable[[int], None] = lambda _index: None
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._on_peer_down = gone
        self._may_lead = may_lead
        self._route = route
        self._do_handshake = handshake
        self._log_failure = complain
        self._credentials = credentials
        self._down_peers: set[int] = set()
        self._codec = Codec(group)
        self._addresses: dict[int, tuple[str, int]] = {}
        self._epochs: dict[int, int] = {}
        self._connections: dict[int, PeerConnection] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._spare: dict[int, asyncio.Future[None]] = {}  # ends the long wait for a probe
        self._receiver: Receiver | None = None

    def set_peer(self, node_id: int, address: tuple[str, int]) -> None:
        """Set a node's address; reconnect if it has changed."""
        if node_id == self._node_id or self._addresses.get(node_id) == address:
            return
        self._addresses[node_id] = address
        if self._receiver is not None:
            self._dial(node_id)

    def learn_peer(self, node_id: int, address: tuple[str, int], epoch: int) -> None:
        """Set a node's address from a registration that is not in the local metadata yet."""
        if epoch >= self.learned_epoch(node_id):
            self._epochs[node_id] = epoch
            self.set_peer(node_id, address)

    def learned_epoch(self, node_id: int) -> int:
        """The broker epoch of the address that `learn_peer` last set for a node; -1 for none."""
        return self._epochs.get(node_id, -1)

    def address_of(self, node_id: int) -> tuple[str, int] | None:
        """A node's address; None for an unknown node."""
        return self._addresses.get(node_id)

    def remove_peer(self, node_id: int) -> None:
        """Stop connecting to a node."""
        self._addresses.pop(node_id, None)
        self.peer_ips.pop(node_id, None)
        self._spare.pop(node_id, None)
        self._down_peers.discard(node_id)
        self.problems.pop(node_id, None)
        task = self._tasks.pop(node_id, None)
        if task is not None:
            task.cancel()

    @property
    def down_peers(self) -> frozenset[int]:
        """Nodes whose connection broke, and whose address has refused connections since."""
        return frozenset(self._down_peers)

    def is_connected(self, node_id: int) -> bool:
        """Whether there is a connection to a node."""
        return node_id in self._connections

    async def request(
        self,
        broker_id: int,
        request: _RequestT,
        response: type[_ResponseT],
        timeout_s: float,
        serve: Callable[[_RequestT], Awaitable[_ResponseT]] | None = None,
    ) -> _ResponseT:
        """Send a small request to a broker of this cluster, once.

        If that is this broker, ``serve`` handles the request, without a timeout. It must check
        epochs as the API's handler does, and its errors propagate.

        Raises:
            PeerError: The broker is not connected, refused the request, or did not respond.
        """
        if serve is not None and broker_id == self._node_id:
            return await serve(request)
        if (link := self.link(broker_id)) is None:
            name = f"broker {broker_id}" if broker_id >= 0 else "the leader"
            raise NotConnectedError(f"{name} cannot be reached")
        try:
            return await link.request(request, response, timeout_s)
        except PeerError:
            self._probe_now(broker_id)
            raise

    def probe_dependencies(self) -> None:
        """Resume the frequent probes of the nodes that this node has begun to depend on."""
        for node_id in list(filter(self.depends_on, self._spare)):
            self._probe_now(node_id)

    def _probe_now(self, node_id: int) -> None:
        if (needed := self._spare.pop(node_id, None)) is not None:
            needed.set_result(None)

    def link(self, node_id: int) -> PeerConnection | None:
        """Return the Raft connection to a node, for uses that need more than `request`."""
        return self._connections.get(node_id)

    async def wait_for_connection(self, node_id: int, wait_limit_s: float) -> PeerConnection | None:
        """Return the connection to a node, waiting for it in case either node has just started."""
        for _ in range(round(wait_limit_s / _BACKOFF_S_MIN)):
            if node_id in self._connections:
                break
            await asyncio.sleep(_BACKOFF_S_MIN)
        return self._connections.get(node_id)

    def connections(self) -> list[PeerConnection]:
        """All connections that work."""
        return list(self._connections.values())

    @asynccontextmanager
    async def running(self, receiver: Receiver) -> AsyncIterator[None]:
        """Run the transport while the context is open; see ``Transport``."""
        self._receiver = receiver
        for node_id in list(self._addresses):
            self._dial(node_id)
        try:
            yield
        finally:
            self._receiver = None
            tasks = list(self._tasks.values())
            self._tasks.clear()
            for task in tasks:
                task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.gather(*tasks, return_exceptions=True)

    def send(self, to: NodeId, messages: Sequence[PeerMessage]) -> None:
        """Send messages to a node, or drop them if it is unreachable; see ``Transport``."""
        connection = self._connections.get(to)
        for message in messages:
            if isinstance(message, AppendReply) and not message.rejected:
                self.before_acknowledge(message.index)
        encoded = tuple(map(self._encode, messages))
        if connection is not None and self._is_foreign(connection.cluster_id, messages):
            connection.close()
            connection = None
        if connection is None or not connection.send_one_way(
            RaftMessagesRequest(self._node_id, encoded)
        ):
            self.metrics.messages_dropped += len(messages)
            return
        self.metrics.messages_sent += len(messages)
        self.metrics.bytes_sent += sum(map(len, encoded))

    def _is_foreign(self, other: str, messages: Sequence[PeerMessage]) -> bool:
        """Whether to withhold messages because the peer belongs to a different cluster.

        Empty directories with the same ``voters`` bootstrap a new cluster under the old quorum's
        name. Their brokers may have connected to a survivor of the old cluster before the new
        cluster had an id.
        """
        own = self._cluster_id()
        if own or not other:
            return other not in ("", own)
        return any(isinstance(each, _LEADER_MESSAGES) for each in messages) and not self._may_lead(
            other
        )

    def deliver(self, request: RaftMessagesRequest) -> None:
        """Deliver another node's messages; drop them if a sender or a receiver is wrong."""
        receiver = self._receiver
        if receiver is None:
            return
        try:
            messages = [self._decode(data) for data in request.messages]
            for message in messages:
                if message.sender != request.sender or message.to != self._node_id:
                    raise MessageMalformedError(
                        f"node {request.sender} sent another node's message"
                    )
        except MessageError:
            self.metrics.garbage += 1
            return
        self.metrics.messages_received += len(messages)
        connection = self._connections.get(request.sender)
        if connection is not None and any(isinstance(each, _RESPONSES) for each in messages):
            connection.record_contact()
        receiver.receive(list(filter(self.should_deliver, messages)))
        self.on_activity()

    def _encode(self, message: PeerMessage) -> bytes:
        if isinstance(message, Forward | ForwardRefused):
            kind = _FORWARD if isinstance(message, Forward) else _REFUSED
            packed: bytes = msgpack.packb(list(message))
            return kind + packed
        return _CORE + self._codec.encode(message)

    def _decode(self, data: bytes) -> PeerMessage:
        kind, rest = data[:1], data[1:]
        if kind == _CORE:
            return self._codec.decode(rest)
        if kind not in (_FORWARD, _REFUSED):
            raise MessageMalformedError(f"unknown message kind {kind!r}")
        try:
            fields = msgpack.unpackb(rest, use_list=False)
        except (ValueError, msgpack.UnpackException) as exc:
            raise MessageMalformedError(f"invalid msgpack: {exc}") from exc
        expected: Iterable[type] = (int, int, bytes) if kind == _FORWARD else (int,) * 5
        if type(fields) is not tuple or tuple(map(type, fields)) != tuple(expected):
            raise MessageMalformedError("a malformed forwarded message")
        return Forward._make(fields) if kind == _FORWARD else ForwardRefused._make(fields)

    # --- dialling ------------------------------------------------------------------------------

    def _dial(self, node_id: int) -> None:
        former = self._tasks.pop(node_id, None)
        if former is not None:
            former.cancel()
        task = asyncio.get_running_loop().create_task(self._maintain_connection(node_id))
        self._tasks[node_id] = task

    async def _maintain_connection(self, node_id: int) -> None:
        """Stay connected to a node, reconnecting after each failure."""
        backoff_s = _BACKOFF_S_MIN
        was_disconnected = False
        while True:
            try:
                host, port = self._route(node_id, self._addresses[node_id])
                connection = await self._connect(host, port, node_id)
            except PeerError as error:
                if self.problems.get(node_id) != str(error):
                    self.problems[node_id] = str(error)
                    self._log_failure(node_id, str(error))
                    if isinstance(error, SupersededError):
                        self.on_superseded(error)
                self.is_other_cluster[node_id] = error.code == ErrorCode.WRONG_CLUSTER
                self.was_removed |= error.code == ErrorCode.UNKNOWN_BROKER
                if was_disconnected and error.refused:
                    was_disconnected = False
                    self._down_peers.add(node_id)
                    self._on_peer_down(node_id)
                await asyncio.sleep(backoff_s)
                backoff_s = min(2 * backoff_s, _BACKOFF_S_MAX)
                continue
            backoff_s = _BACKOFF_S_MIN
            self.metrics.connects += 1
            self._connections[node_id] = connection
            self.peer_ips[node_id] = connection.address
            self._down_peers.discard(node_id)
            self.problems.pop(node_id, None)
            try:
                await self._wait_until_closed(node_id, connection)
                was_disconnected = True
            finally:
                if self._connections.get(node_id) is connection:
                    del self._connections[node_id]
                connection.close()

    async def _connect(self, host: str, port: int, node_id: int) -> PeerConnection:
        """Connect once.

        Raises:
            PeerError: The peer is unreachable, or has the wrong identity.
        """
        connection = await connect(
            host,
            port,
            cluster_id=self._cluster_id(),
            expect=node_id,
            timeout_s=_TIMEOUT_S,
            credentials=self._credentials,
        )
        try:
            await self._do_handshake(connection)
        except BaseException:
            connection.close()
            raise
        return connection

    async def _wait_until_closed(self, node_id: int, link: PeerConnection) -> None:
        """Wait until a connection closes, or the peer stops responding."""
        loop = asyncio.get_running_loop()
        ended = loop.create_task(link.closed.wait())
        try:
            while True:
                interval_s = len(self._addresses) / _SPARE_PROBES_PER_S
                if interval_s <= _PROBE_S or self.depends_on(node_id):
                    await asyncio.wait((ended,), timeout=_PROBE_S)
                else:
                    self._spare[node_id] = needed = loop.create_future()
                    waits: tuple[asyncio.Future[Any], ...] = (ended, needed)
                    await asyncio.wait(
                        waits, timeout=interval_s, return_when=asyncio.FIRST_COMPLETED
                    )
                if ended.done():
                    return
                if loop.time() - link.last_contact_s >= _PROBE_S:  # else the peer answered recently
                    await link.probe(_PROBE_TIMEOUT_S)
        except PeerError:
            return
        finally:
            ended.cancel()
