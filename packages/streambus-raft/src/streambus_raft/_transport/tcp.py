"""Servers connected over TCP, optionally with TLS.

Theory of operation: every node opens a connection to every peer, and sends its messages over it.
A connection carries messages in one direction only. So two nodes need not agree on one
connection, and a one-way partition affects only that direction.

While a peer is not connected or does not read, messages to it are dropped; the core retransmits as
needed. Received bytes are checked frame by frame. Invalid bytes close their connection, are
counted, and affect nothing else.
"""

from __future__ import annotations

import logging
import random as random_module
import ssl
from collections import deque
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import anyio
from anyio.abc import SocketAttribute
from anyio.streams.tls import TLSStream

from streambus_raft._arguments import check_setting, validate_address
from streambus_raft._event_loop import Signal, running_event_loop
from streambus_raft._model.codec import Codec
from streambus_raft._model.forwarding import Forward, ForwardRefused, decode_forward, encode_forward
from streambus_raft._model.messages import AppendRequest, SnapshotChunk
from streambus_raft._transport.frames import (
    HANDSHAKE_BYTES_MAX,
    VERSION,
    FrameKind,
    FrameReader,
    Hello,
    RefusalCode,
    accepts_peers,
    decode_hello,
    decode_peers,
    decode_refused,
    encode_frame,
    encode_hello,
    encode_peers,
    encode_refused,
    encode_welcome,
)
from streambus_raft._transport.interface import TransportMetrics
from streambus_raft.errors import (
    ConfigError,
    MessageError,
    MessageMalformedError,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping, Sequence
    from random import Random

    from anyio.abc import ByteStream, TaskGroup

    from streambus_raft._model.forwarding import PeerMessage
    from streambus_raft._transport.interface import Receiver
    from streambus_raft._types import NodeId

logger = logging.getLogger("streambus_raft.transport")

_SEND_BYTES = 128 * 1024  # each part of a long message has its own timeout
_RECEIVE_BYTES = 256 * 1024
_HEADER_BYTES_MAX = 160
"""The most that a frame adds to one entry, apart from the cluster's name."""
_NO_ADDRESS = "its address is unknown: call set_peer() on every node's transport"
_CONNECTION_ERRORS = (
    anyio.EndOfStream,
    anyio.ClosedResourceError,
    anyio.BrokenResourceError,
    OSError,
    ssl.SSLError,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class TcpOptions:
    """Limits and timeouts of a :class:`TcpTransport`.

    Attributes:
        message_bytes_max: Longest message that is accepted. Use the same value on all nodes. The
            server refuses commands that would exceed it.
        queue_bytes_max: Bytes that may wait for one peer. Further messages are dropped.
        greeting_seconds_max: How long a new connection may take to identify itself. That
            includes its TLS handshake.
        send_seconds_max: How long a peer may read nothing before its connection is closed.
        backoff_seconds_min: Pause after the first failed attempt to connect. Each further pause
            is twice as long.
        backoff_seconds_max: Longest pause between attempts.
        greetings_pending_max: Maximum connections that have not completed the handshake. Further
            ones are closed at once.
    """

    message_bytes_max: int = 64 << 20
    queue_bytes_max: int = 64 << 20
    greeting_seconds_max: float = 5.0
    send_seconds_max: float = 5.0
    backoff_seconds_min: float = 0.05
    backoff_seconds_max: float = 1.0
    greetings_pending_max: int = 64

    def __post_init__(self) -> None:
        for name in self.__slots__:
            value = getattr(self, name)
            if not isinstance(value, int | float) or not value > 0:
                raise ConfigError(f"{name} is {value!r}; it must be a number above 0")
        if self.backoff_seconds_max < self.backoff_seconds_min:
            raise ConfigError("backoff_seconds_max is below backoff_seconds_min")


@dataclass(slots=True, eq=False)
class _Peer:
    node_id: int
    address: tuple[str, int]
    signal: Signal
    queue: deque[PeerMessage] = field(default_factory=deque)
    queued_bytes: int = 0
    connected: bool = False
    accepts_peers: bool = False
    is_report_due: bool = False
    """Whether this node's connections have changed since the last ``PEERS`` frame to this peer."""
    scope: anyio.CancelScope = field(default_factory=anyio.CancelScope)


class TcpTransport:
    """The ``Transport`` over TCP.

    Args:
        node_id: This node.
        cluster: The name that all members share. Connections of another cluster are refused.
        listen: Host and port to listen on. Port 0 takes a free port, see ``port``.
        peers: Maps each node id to that node's listen address. An entry for this node is
            ignored. :meth:`set_peer` adds more while the transport runs.
        server_ssl: TLS for accepted connections. Require client certificates for mTLS
            (``verify_mode = ssl.CERT_REQUIRED``), or anybody can participate.
        client_ssl: TLS for connections to peers.
        options: Limits and timeouts.
        random: Adds jitter to the reconnect backoff.

    Attributes:
        metrics: Counts messages, bytes and connections.
        payload_bytes_max: The largest log entry that fits into a message.
        port: The port on which the transport listens; 0 until it has started.

    Raises:
        ConfigError: an argument is out of range.
    """

    def __init__(
        self,
        node_id: int,
        *,
        cluster: str = "raft",
        listen: tuple[str, int],
        peers: Mapping[int, tuple[str, int]] | None = None,
        server_ssl: ssl.SSLContext | None = None,
        client_ssl: ssl.SSLContext | None = None,
        options: TcpOptions | None = None,
        random: Random | None = None,
    ) -> None:
        check_setting("node_id", node_id, 1)
        self.options = options or TcpOptions()
        self.metrics = TransportMetrics()
        self.port = 0
        self._node_id = node_id
        self._cluster = cluster
        self._listen = validate_address(listen)
        addresses = {peer: validate_address(address) for peer, address in (peers or {}).items()}
        for peer in addresses:
            check_setting("a peer's node id", peer, 1)
        self._addresses = {peer: at for peer, at in addresses.items() if peer != node_id}
        self._server_ssl = server_ssl
        self._client_ssl = client_ssl
        self._random = random or random_module.Random()  # noqa: S311 - spreads pauses, no secret
        self._codec = Codec(cluster, self.options.message_bytes_max)
        overhead_bytes = _HEADER_BYTES_MAX + len(cluster.encode())
        self.payload_bytes_max = self.options.message_bytes_max - overhead_bytes
        self._reported_unknown: set[int] = set()
        self._peers: dict[int, _Peer] = {}
        self._accepted: dict[int, anyio.CancelScope] = {}
        self._peers_of: dict[int, frozenset[int]] = {}
        """The outgoing connections that each connected node has last reported."""
        self._handshaking = 0
        self._receiver: Receiver | None = None
        self._group: TaskGroup | None = None

    def set_peer(self, node_id: int, address: tuple[str, int]) -> None:
        """Set a node's address, and close a connection to its former address.

        Raises:
            ConfigError: the node id or the address is malformed. Nothing was changed.
        """
        check_setting("node_id", node_id, 1)
        address = validate_address(address)
        if node_id == self._node_id or self._addresses.get(node_id) == address:
            return
        self._addresses[node_id] = address
        self._reported_unknown.discard(node_id)
        if self._group is not None:
            self._dial(node_id, address)

    def remove_peer(self, node_id: int) -> None:
        """Stop sending messages to a peer. Messages from that peer are still accepted."""
        self._addresses.pop(node_id, None)
        peer = self._peers.pop(node_id, None)
        if peer is not None:
            peer.scope.cancel()

    def connection_problem(self, node_id: int) -> str | None:
        """Return why this node cannot exchange messages with a peer; None if it can."""
        if node_id not in self._addresses:
            return _NO_ADDRESS
        peer = self._peers.get(node_id)
        if peer is None or not peer.connected:
            host, port = self._addresses[node_id]
            return f"there is no connection to {host}:{port}"
        if node_id not in self._accepted:
            return f"it has not connected back, and may lack the address of node {self._node_id}"
        return None

    def is_link_down(self, sender: int, receiver: int) -> bool:
        """Whether ``sender`` has reported that it has no connection to ``receiver``."""
        return sender in self._peers_of and receiver not in self._peers_of[sender]

    def _set_connected(self, peer: _Peer, *, connected: bool) -> None:
        if peer.connected != connected:
            peer.connected = connected
            for each in self._peers.values():
                each.is_report_due = each.accepts_peers
                each.signal.set()

    def _report_if_unknown(self, node_id: int) -> None:
        """Warn once of a node without an address."""
        if node_id not in self._addresses and node_id not in self._reported_unknown:
            self._reported_unknown.add(node_id)
            logger.warning("node %d cannot reach node %d: %s", self._node_id, node_id, _NO_ADDRESS)

    @asynccontextmanager
    async def running(self, receiver: Receiver) -> AsyncIterator[None]:
        """See ``Transport``.

        Raises:
            OSError: the address is in use, or does not belong to this machine.
        """
        host, port = self._listen
        listener: Any = await anyio.create_tcp_listener(
            local_host=host, local_port=port, reuse_port=False
        )
        self.port = listener.extra(SocketAttribute.local_port)  # noqa: S610 - no Django here
        self._receiver = receiver
        async with listener, anyio.create_task_group() as group:
            self._group = group
            group.start_soon(self._accept_loop, listener)
            for node_id, address in self._addresses.items():
                self._dial(node_id, address)
            try:
                yield
            finally:
                self._group = None
                self._peers.clear()
                group.cancel_scope.cancel()

    # --- sending ---

    def send(self, to: NodeId, messages: Sequence[PeerMessage]) -> None:
        """See ``Transport``."""
        peer = self._peers.get(to)
        if peer is None or not peer.connected:
            self.metrics.messages_dropped += len(messages)
            self._report_if_unknown(to)
            return
        for message in messages:
            size = _estimated_bytes(message)
            if peer.queued_bytes + size > self.options.queue_bytes_max and peer.queue:
                self.metrics.messages_dropped += 1
                continue
            peer.queued_bytes += size
            peer.queue.append(message)
        peer.signal.set()

    def _dial(self, node_id: int, address: tuple[str, int]) -> None:
        assert self._group is not None
        if (previous := self._peers.pop(node_id, None)) is not None:
            previous.scope.cancel()
        peer = _Peer(node_id, address, Signal(running_event_loop()))
        self._peers[node_id] = peer
        self._group.start_soon(self._keep_connected, peer)

    async def _keep_connected(self, peer: _Peer) -> None:
        """Connect to a peer and send messages; reconnect with backoff until the peer is removed."""
        options = self.options
        backoff = options.backoff_seconds_min
        with peer.scope:
            while True:
                try:
                    if await self._run_connection(peer):
                        backoff = options.backoff_seconds_min
                except _CONNECTION_ERRORS as exc:
                    logger.debug("connection to node %d at %s: %r", peer.node_id, peer.address, exc)
                except MessageError as exc:
                    self.metrics.garbage += 1
                    logger.warning("node %d at %s: %s", peer.node_id, peer.address, exc)
                except Exception as exc:  # noqa: BLE001 - a malformed host name must not stop the node
                    logger.warning("node %d at %s: %r", peer.node_id, peer.address, exc)
                finally:
                    self._set_connected(peer, connected=False)
                    peer.queue.clear()
                    peer.queued_bytes = 0
                await anyio.sleep(backoff * self._random.uniform(0.5, 1.0))
                backoff = min(2 * backoff, options.backoff_seconds_max)

    async def _run_connection(self, peer: _Peer) -> bool:
        """Use one connection until it breaks; return whether the peer accepted it."""
        host, port = peer.address
        with anyio.fail_after(self.options.greeting_seconds_max):
            stream: ByteStream = await (
                anyio.connect_tcp(host, port)
                if self._client_ssl is None
                else anyio.connect_tcp(
                    host, port, ssl_context=self._client_ssl, tls_standard_compatible=False
                )
            )
        async with stream:
            if not await self._do_handshake(peer, stream):
                return False
            self.metrics.connects += 1
            self._set_connected(peer, connected=True)
            async with anyio.create_task_group() as group:
                group.start_soon(self._watch_for_close, stream, group.cancel_scope)
                try:
                    await self._send_queued(peer, stream)
                except _CONNECTION_ERRORS as exc:
                    logger.debug("connection to node %d broke: %r", peer.node_id, exc)
                group.cancel_scope.cancel()
        return True

    async def _do_handshake(self, peer: _Peer, stream: ByteStream) -> bool:
        hello = Hello(VERSION, self._cluster, self._node_id, peer.node_id)
        reader = FrameReader(HANDSHAKE_BYTES_MAX)
        with anyio.fail_after(self.options.greeting_seconds_max):
            await stream.send(encode_hello(hello))
            frames: list[tuple[int, bytes]] = []
            while not frames:
                frames = reader.feed(await stream.receive(HANDSHAKE_BYTES_MAX))
        kind, payload = frames[0]
        if kind == FrameKind.WELCOME:
            peer.accepts_peers = accepts_peers(payload)
            return True
        if kind != FrameKind.REFUSED:
            raise MessageMalformedError(
                f"expected a handshake response, got a frame of kind {kind}"
            )
        code, text = decode_refused(payload)
        self.metrics.refusals += 1
        logger.warning("node %d refused the connection (%d): %s", peer.node_id, code, text)
        return False

    async def _watch_for_close(self, stream: ByteStream, scope: anyio.CancelScope) -> None:
        """Cancel ``scope`` when the peer closes an outgoing connection or sends data on it."""
        try:
            await stream.receive(1)
        except _CONNECTION_ERRORS:
            pass
        else:
            self.metrics.garbage += 1
        scope.cancel()

    async def _send_queued(self, peer: _Peer, stream: ByteStream) -> None:
        """Send a peer's queued messages in a loop, combining several messages into each write."""
        metrics, limit = self.metrics, self.options.message_bytes_max
        while True:
            await peer.signal.wait()
            while peer.queue or peer.is_report_due:
                if peer.is_report_due:
                    await self._send_peers(peer, stream)
                    continue
                frames: list[bytes] = []
                size = 0
                while peer.queue and size < _RECEIVE_BYTES:
                    message = peer.queue.popleft()
                    peer.queued_bytes -= _estimated_bytes(message)
                    frame = self._encode(message)
                    if len(frame) > limit:
                        metrics.messages_dropped += 1
                        logger.error("a message of %d bytes is above the limit", len(frame))
                        continue
                    frames.append(frame)
                    size += len(frame)
                data = b"".join(frames)
                for start in range(0, size, _SEND_BYTES):
                    with anyio.fail_after(self.options.send_seconds_max):
                        await stream.send(data[start : start + _SEND_BYTES])
                metrics.messages_sent += len(frames)
                metrics.bytes_sent += size

    async def _send_peers(self, peer: _Peer, stream: ByteStream) -> None:
        peer.is_report_due = False
        connected = frozenset(node for node, each in self._peers.items() if each.connected)
        with anyio.fail_after(self.options.send_seconds_max):
            await stream.send(encode_peers(connected))

    def _encode(self, message: PeerMessage) -> bytes:
        if isinstance(message, Forward | ForwardRefused):
            return encode_frame(FrameKind.FORWARD, encode_forward(message))
        return encode_frame(FrameKind.MESSAGE, self._codec.encode(message))

    # --- receiving ---

    async def _accept_loop(self, listener: Any) -> None:
        """Accept connections; retry with a delay after errors such as too many open files."""
        while True:
            try:
                await listener.serve(self._accept)
            except* OSError as group:
                logger.warning("node %d cannot accept connections: %r", self._node_id, group)
            await anyio.sleep(self.options.backoff_seconds_min)

    async def _accept(self, stream: ByteStream) -> None:
        if self._handshaking >= self.options.greetings_pending_max:
            self.metrics.refusals += 1
            await anyio.aclose_forcefully(stream)
            return
        try:
            async with stream:
                await self._serve(stream)
        except ssl.SSLError as exc:
            logger.warning("TLS failed on an accepted connection: %s", exc)
        except _CONNECTION_ERRORS as exc:
            logger.debug("an accepted connection broke: %r", exc)
        except MessageError as exc:
            self.metrics.garbage += 1
            logger.warning("an accepted connection was closed: %s", exc)
        except Exception:
            # A bug in this library must not close the other connections.
            self.metrics.garbage += 1
            logger.exception("an accepted connection was closed by an internal error")

    async def _serve(self, stream: ByteStream) -> None:
        reader = FrameReader(HANDSHAKE_BYTES_MAX)
        self._handshaking += 1
        try:
            with anyio.fail_after(self.options.greeting_seconds_max):
                if self._server_ssl is not None:  # here, so that the handshake limits cover TLS
                    stream = await TLSStream.wrap(
                        stream,
                        server_side=True,
                        ssl_context=self._server_ssl,
                        standard_compatible=False,
                    )
                frames: list[tuple[int, bytes]] = []
                while not frames:
                    frames = reader.feed(await stream.receive(HANDSHAKE_BYTES_MAX))
                kind, payload = frames.pop(0)
                if kind != FrameKind.HELLO:
                    raise MessageMalformedError(f"a frame of kind {kind} instead of a handshake")
                hello = decode_hello(payload)
                refusal = self._validate(hello)
                if refusal is not None:
                    self.metrics.refusals += 1
                    await stream.send(encode_refused(*refusal))
                    return
                await stream.send(encode_welcome())
        finally:
            self._handshaking -= 1
        self._report_if_unknown(hello.sender)
        reader.bytes_max = self.options.message_bytes_max
        if (previous := self._accepted.pop(hello.sender, None)) is not None:
            previous.cancel()  # the node has connected again: the older connection is dead
            self._peers_of.pop(hello.sender, None)
        with anyio.CancelScope() as scope:
            self._accepted[hello.sender] = scope
            try:
                while True:
                    if frames:
                        self._deliver(frames, hello.sender)
                    frames = reader.feed(await stream.receive(_RECEIVE_BYTES))
            finally:
                if self._accepted.get(hello.sender) is scope:
                    del self._accepted[hello.sender]
                    self._peers_of.pop(hello.sender, None)

    def _validate(self, hello: Hello) -> tuple[RefusalCode, str] | None:
        if hello.version != VERSION:
            return RefusalCode.VERSION, f"version mismatch: this node speaks version {VERSION}"
        if hello.cluster != self._cluster:
            return RefusalCode.CLUSTER, "this node belongs to another cluster"
        if hello.to != self._node_id or hello.sender == self._node_id:
            return RefusalCode.WRONG_NODE, f"wrong destination: this is node {self._node_id}"
        return None

    def _deliver(self, frames: list[tuple[int, bytes]], sender: int) -> None:
        messages: list[PeerMessage] = []
        try:
            for kind, payload in frames:
                message: PeerMessage
                if kind == FrameKind.MESSAGE:
                    message = self._codec.decode(payload)
                elif kind == FrameKind.FORWARD:
                    message = decode_forward(payload)
                elif kind == FrameKind.PEERS:
                    self._peers_of[sender] = decode_peers(payload)
                    continue
                else:
                    raise MessageMalformedError(
                        f"unexpected frame of kind {kind} after the handshake"
                    )
                if message.sender != sender or message.to != self._node_id:
                    where = f"from {message.sender} to {message.to}"
                    raise MessageMalformedError(
                        f"node {sender} sent a misaddressed message {where}"
                    )
                messages.append(message)
                self.metrics.bytes_received += len(payload)
        finally:
            if messages and self._receiver is not None:
                self.metrics.messages_received += len(messages)
                self._receiver.receive(messages)


def _estimated_bytes(message: PeerMessage) -> int:
    """Estimate the size of an encoded message."""
    if isinstance(message, AppendRequest):
        entries = message.entries
        return 128 + sum(len(entry.data) + 16 for entry in entries)
    if isinstance(message, SnapshotChunk | Forward):
        return 128 + len(message.data)
    return 128
