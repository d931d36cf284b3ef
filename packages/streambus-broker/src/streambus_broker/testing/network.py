"""An in-memory network with latency, limited bandwidth, resets, partitions and unresponsive hosts.

Rules:

- A connection is two one-way pipes. Bytes keep their order, arrive after a random latency, and may
  be split or coalesced, as TCP does. There is no ordering between different connections.
- A connection may stall, break after any byte, or fall silent permanently without telling either
  end.
- A delayed connection delivers its bytes even if the sender has closed it or died meanwhile, as a
  proxy does. So a request can arrive after its retry.
- Bytes sent across a network partition are delivered once the partition heals, as with TCP
  retransmission. ``cut`` resets connections at once.
- Distance and bandwidth are properties of a route, which ``heal`` does not change.
- A killed process's connections are reset. A power loss sends no reset: the peer notices only when
  it times out or writes to the restarted host. While a process is paused, its host still accepts
  data and connections.
"""

from __future__ import annotations

import asyncio
import contextvars
import socket
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from streambus_broker.testing.bottleneck import Bottleneck
from streambus_broker.testing.loop import Handle, SimulatedProcess, current_process

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from streambus_broker.testing.loop import World

_HIGH_WATER_BYTES = 64 * 1024
_KERNEL_BYTES = 128 * 1024  # bytes that both kernels buffer before a writer notices
_CONNECT_TRIES_S = (1.0, 2.0, 4.0, 13.0)  # like TCP's SYN retransmission delays
_EPHEMERAL_PORT = 40_000
_LATE_CLOSE_S = 1.0  # the receiver has this long to act on late bytes before it sees the close


@dataclass(slots=True)
class Faults:
    """The network's latency and fault probabilities.

    Attributes:
        latency_min_s: Shortest one-way time.
        latency_max_s: Longest one-way time.
        split_probability: How often a write arrives in two pieces.
        reset_probability: The probability that a write resets its connection; some of the written
            bytes may still arrive.
        stall_probability: How often a write, and all later data, is delayed.
        stall_s_max: The maximum duration of a stall.
        silence_probability: The probability that a connection dies silently at a write.
        late_probability: How often a write, and all later data, arrives late even if the sender
            closes the connection or dies first.
        late_s_max: The maximum delay of such a write.
    """

    latency_min_s: float = 0.000_05
    latency_max_s: float = 0.002
    split_probability: float = 0.1
    reset_probability: float = 0.0
    stall_probability: float = 0.0
    stall_s_max: float = 1.0
    silence_probability: float = 0.0
    late_probability: float = 0.0
    late_s_max: float = 10.0


class Delay:
    """Holds back one direction of a connection, from a chosen write until `release`.

    Attributes:
        transport: The sending end; None until a write has matched.
        pieces: The data held back; None stands for a close.
        is_reset: Whether the sender has reset the connection, or died.
    """

    def __init__(self, network: SimulatedNetwork, seconds: float | None) -> None:
        self.transport: SimulatedTransport | None = None
        self.pieces: list[bytes | None] = []
        self.is_reset = False
        self._network = network
        self._seconds = seconds

    @property
    def caught(self) -> bool:
        """Whether a write has matched."""
        return self.transport is not None

    def begin(self, transport: SimulatedTransport) -> None:
        """Hold back everything that a transport sends from now on."""
        network = self._network
        network.triggers.pop(self, None)
        self.transport, transport.delay = transport, self
        if self._seconds is not None:
            network.at(network.loop.now_s + self._seconds, self.release)

    def release(self) -> None:
        """Deliver the data, and any close a second later. Without a match, stop waiting for one."""
        network, transport = self._network, self.transport
        network.triggers.pop(self, None)
        if transport is None or transport.delay is not self:
            return
        transport.delay = None
        for piece in filter(None, self.pieces):
            transport._propagate(piece)
        if self.is_reset or None in self.pieces:
            network.simulation.happened("delivery after close", transport._label)
            transport._arrives_s = max(transport._arrives_s, network.loop.now_s) + _LATE_CLOSE_S
            if self.is_reset:
                transport._send_reset(transport._arrives_s)
            else:
                transport._propagate(None)


class SimulatedServer:
    """A simulated listener, returned by ``create_server``; a subset of ``asyncio.Server``."""

    def __init__(
        self, network: SimulatedNetwork, factory: Callable[[], Any], address: tuple[str, int]
    ) -> None:
        self.factory = factory
        self.address = address
        self.process = current_process.get()
        self.context = contextvars.copy_context()
        self._network = network

    @property
    def sockets(self) -> tuple[_Socket, ...]:
        return (_Socket(self.address),)

    def is_serving(self) -> bool:
        return self._network.listeners.get(self.address) is self

    def close(self) -> None:
        if self.is_serving():
            del self._network.listeners[self.address]

    async def wait_closed(self) -> None:
        """Return immediately: connections are independent of their server."""

    async def start_serving(self) -> None:
        """Do nothing: the server accepts connections as soon as it is created."""


class _Socket:
    """The socket of a transport or server: it reports addresses and accepts options."""

    family = socket.AF_INET
    unacknowledged_bytes = 0  # the bytes that wait at a bottleneck

    def __init__(self, address: tuple[str, int], peer: tuple[str, int] | None = None) -> None:
        self._address = address
        self._peer = peer

    def getsockname(self) -> tuple[str, int]:
        return self._address

    def getpeername(self) -> tuple[str, int] | None:
        return self._peer

    def setsockopt(self, *_: object) -> None:
        pass


class SimulatedTransport(asyncio.Transport):
    """One end of a connection."""

    def __init__(
        self, network: SimulatedNetwork, local: tuple[str, int], remote: tuple[str, int]
    ) -> None:
        super().__init__({"sockname": local, "peername": remote, "socket": _Socket(local, remote)})
        self.local = local
        self.remote = remote
        self.process = current_process.get()
        self.peer: SimulatedTransport
        self.protocol: Any = None
        self.lost = False
        self.silent = False
        self.delay: Delay | None = None
        self.held: list[bytes | None] = []  # data that arrived while the route was blocked
        self._label = f"{remote[0]}:{remote[1]} -> {local[0]}:{local[1]}"
        self._route = local[0], remote[0]
        self._network = network
        self._context = contextvars.copy_context()
        self._closing = False
        self._reading = True
        self._inbox: deque[bytes | None] = deque()
        self._unread_bytes = 0  # sent by this end, not yet given to the peer's protocol
        self._high_bytes, self._low_bytes = _HIGH_WATER_BYTES, _HIGH_WATER_BYTES // 4
        self._write_paused = False
        self._arrives_s = 0.0

    # --- the protocol's side -------------------------------------------------------------------

    def set_protocol(self, protocol: Any) -> None:
        self.protocol = protocol

    def get_protocol(self) -> Any:
        return self.protocol

    def is_closing(self) -> bool:
        return self._closing

    def is_reading(self) -> bool:
        return self._reading and not self._closing

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True
        if self._inbox:
            self._network.loop.call_soon(self._drain, context=self._context)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_bytes = _HIGH_WATER_BYTES if high is None else high
        self._low_bytes = self._high_bytes // 4 if low is None else low

    def get_write_buffer_size(self) -> int:
        return max(0, self._unread_bytes - _KERNEL_BYTES)

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._low_bytes, self._high_bytes

    def can_write_eof(self) -> bool:
        return False

    def write(self, data: Any) -> None:
        process = self.process
        if self._closing or not data or not (process is None or process.alive):
            return
        piece = bytes(data)
        network = self._network
        if network.triggers and self.delay is None:
            self._match_triggers(piece)
        if network.random.random() < network.trouble_probability and self._inject_fault(piece):
            return
        self._unread_bytes += len(piece)
        self._send(piece)
        if self._unread_bytes > _KERNEL_BYTES + self._high_bytes and not self._write_paused:
            self._write_paused = True
            self.protocol.pause_writing()

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def close(self) -> None:
        if self._closing or self._is_process_dead():
            return
        self._closing = True
        self._send(None)
        self._network.loop.call_soon(self._connection_lost, None, context=self._context)

    def abort(self) -> None:
        if not self._is_process_dead():
            self.fail(None)

    # --- the network's side --------------------------------------------------------------------

    def _match_triggers(self, piece: bytes) -> None:
        for delay, matches in self._network.triggers.items():
            if matches(self.local[0], self.remote[0], piece):
                self._network.simulation.happened("late", self._label)
                delay.begin(self)
                return

    def _inject_fault(self, piece: bytes) -> bool:
        """Inject a fault into a write; return whether the fault consumed the write."""
        network = self._network
        random, size = network.random, len(piece)
        kind = network.draw_trouble()
        if kind == "split":
            if size < 2:
                return False
            middle = random.randrange(1, size)
            self._unread_bytes += size
            self._send(piece[:middle])
            self._send(piece[middle:])
            return True
        network.simulation.happened(kind, self._label)
        if kind == "stall":
            stall_s = network.faults.stall_s_max * random.random()
            self._arrives_s = max(self._arrives_s, network.loop.now_s + stall_s)
            return False
        if kind == "late":
            if self.delay is None:
                Delay(network, network.faults.late_s_max * random.random()).begin(self)
            return False
        if kind == "silence":
            self.silent = self.peer.silent = True
            return True
        left = random.randrange(size + 1)
        if left:
            self._unread_bytes += left
            self._send(piece[:left])
        self.fail(ConnectionResetError("simulated reset"))
        return True

    def fail(self, error: Exception | None) -> None:
        """Break the connection at once; the peer notices after receiving the data in flight."""
        if self.lost:
            return
        self._closing = True
        network = self._network
        network.loop.call_soon(self._connection_lost, error, context=self._context)
        self._discard_unsent()
        self._send_reset(self._arrives_s)

    def _send_reset(self, earliest_s: float) -> None:
        if self.delay is not None:
            self.delay.is_reset = True
        elif not self.silent:
            network, peer = self._network, self.peer
            at_s = max(earliest_s, network.loop.now_s + network.latency_s(self._route))
            network.at(
                at_s, peer.tell, peer._connection_lost, ConnectionResetError("reset by peer")
            )

    def tell(self, call: Callable[..., object], *args: Any) -> None:
        """Run a callback in the process that owns this transport.

        The callback is deferred if the process is paused, and dropped if the process is dead.
        """
        process = self.process
        if process is None or process.runs:
            self._context.run(call, *args)
        else:
            process.missed(Handle(call, args, self._context, 0.0))

    def deliver(self, piece: bytes | None) -> None:
        """Receive bytes from the peer; None signals the end of the stream."""
        if self.lost:
            self.peer._discard_unsent()  # a closed socket responds with a reset
            return
        if piece is not None and self._reading and not self._inbox:  # the usual case
            self._pass_to_protocol(piece)
            return
        self._inbox.append(piece)
        if self._reading:
            self._drain()

    def _send(self, piece: bytes | None) -> None:
        """Send a chunk of data, through the route's bottleneck if it has one."""
        if (bottleneck := self._network.bottlenecks.get(self._route)) and not self.silent:
            self.get_extra_info("socket").unacknowledged_bytes += len(piece or b"")
            bottleneck.send(self._leave_bottleneck, piece)
        else:
            self._propagate(piece)

    def _leave_bottleneck(self, piece: bytes | None) -> None:
        if not self.silent:
            self.get_extra_info("socket").unacknowledged_bytes -= len(piece or b"")
        self._propagate(piece)

    def _discard_unsent(self) -> None:
        if bottleneck := self._network.bottlenecks.get(self._route):
            bottleneck.discard(self._leave_bottleneck)

    def _propagate(self, piece: bytes | None) -> None:
        """Schedule the arrival of a chunk of data, after all earlier chunks."""
        if self.silent:
            return
        if self.delay is not None:
            self.delay.pieces.append(piece)
            return
        network = self._network
        at_s = network.loop.now_s + network.latency_s(self._route)
        if network.slowed:
            at_s += network.slowness_s(self)
        if at_s < self._arrives_s:
            at_s = self._arrives_s
        self._arrives_s = at_s
        network.at(at_s, self._arrive, piece)

    def _arrive(self, piece: bytes | None) -> None:
        """Deliver a chunk of data to the peer's host, unless the route is blocked."""
        network = self._network
        if self.held or (network.blocked and network.is_blocked(self.local[0], self.remote[0])):
            network.hold(self, piece)
            return
        peer = self.peer
        process = peer.process
        usual = piece is not None and peer._reading and not (peer._inbox or peer.lost)
        if usual and (process is None or process.runs):
            peer._context.run(peer._pass_to_protocol, piece)  # type: ignore[arg-type]  # it is "usual"
        else:
            self.land(piece)

    def land(self, piece: bytes | None) -> None:
        """Deliver a chunk of data to the peer's process."""
        peer = self.peer
        process = peer.process
        if process is None or process.runs:
            peer._context.run(peer.deliver, piece)
            return
        if process.alive:
            peer.tell(peer.deliver, piece)
            return
        # The peer process is dead: a running host sends a reset, a powered-off host nothing.
        network = self._network
        if network.is_up(self.remote[0]) and peer.delay is None and not self._is_process_dead():
            at_s = network.loop.now_s + network.latency_s(self._route)
            network.at(at_s, self.tell, self._connection_lost, ConnectionResetError("reset"))

    def _drain(self) -> None:
        inbox = self._inbox
        while inbox and self._reading and not self.lost:
            piece = inbox.popleft()
            if piece is None:
                self._closing = True
                self.protocol.eof_received()
                self._connection_lost(None)
                return
            while inbox and (following := inbox[0]) is not None:
                piece += following
                inbox.popleft()
            self._pass_to_protocol(piece)

    def _pass_to_protocol(self, piece: bytes) -> None:
        """Pass received bytes to the protocol."""
        size = len(piece)
        sender = self.peer
        sender._unread_bytes -= size
        if sender._write_paused:
            sender._resume_if_drained()
        self._network.simulation.trace(self._label, size, "bytes")
        self.protocol.data_received(piece)

    def _resume_if_drained(self) -> None:
        """Resume writing if the buffer has drained to the low-water mark."""
        if self.get_write_buffer_size() <= self._low_bytes:
            self._write_paused = False
            if not self._is_process_dead():
                self._network.loop.call_soon(self.protocol.resume_writing, context=self._context)

    def _connection_lost(self, error: Exception | None) -> None:
        if self.lost:
            return
        self.lost = self._closing = True
        self._inbox.clear()
        if error is not None:
            self._discard_unsent()
        self._network.transports.pop(self, None)
        if not self._is_process_dead():
            self.protocol.connection_lost(error)

    def accepted(self, server: SimulatedServer) -> None:
        """Create the server's protocol for an accepted connection."""
        if self.lost:
            return
        self.protocol = server.factory()
        self.protocol.connection_made(self)

    def _is_process_dead(self) -> bool:
        return self.process is not None and not self.process.alive


class SimulatedNetwork:
    """Hosts, listeners, connections and the faults between them.

    Attributes:
        trouble_probability: The probability that a write gets a fault.
        blocked: The blocked routes, and how often each was blocked.
        slowed: The extra delay of each slowed route.
        bottlenecks: The link of each route with limited bandwidth.
        triggers: The delays that wait for a write, each with its condition.
    """

    def __init__(self, simulation: World, faults: Faults | None = None) -> None:
        self.simulation = simulation
        self.loop = simulation.loop
        self.random = simulation.random
        self.listeners: dict[tuple[str, int], SimulatedServer] = {}
        self.transports: dict[SimulatedTransport, None] = {}
        self.blocked: dict[tuple[str, str], int] = {}  # active blocks per route
        self.slowed: dict[tuple[str, str], float] = {}
        self.no_route: set[tuple[str, str]] = set()
        self.bottlenecks: dict[tuple[str, str], Bottleneck] = {}
        self.triggers: dict[Delay, Callable[[str, str, bytes], object]] = {}
        self._distances_s: dict[tuple[str, str], float] = {}
        self._down: dict[str, None] = {}
        self._held: dict[SimulatedTransport, None] = {}
        self._next_port = _EPHEMERAL_PORT
        self._context = contextvars.Context()
        self.use(faults or Faults())

    def use(self, faults: Faults) -> None:
        """Apply these fault settings from now on."""
        self.faults = faults
        self._latency_min_s = faults.latency_min_s
        self._latency_range_s = faults.latency_max_s - faults.latency_min_s
        self._failures = {
            "split": faults.split_probability,
            "reset": faults.reset_probability,
            "stall": faults.stall_probability,
            "silence": faults.silence_probability,
            "late": faults.late_probability,
        }
        self.trouble_probability = sum(self._failures.values())

    def draw_trouble(self) -> str:
        """Randomly choose which kind of fault to inject into a write."""
        return self.random.choices(list(self._failures), list(self._failures.values()))[0]

    def latency_s(self, route: tuple[str, str] = ("", "")) -> float:
        """Draw a one-way latency, including the distance of a route (source, target)."""
        drawn_s = self._latency_min_s + self._latency_range_s * self.random.random()
        return drawn_s + self._distances_s.get(route, 0.0)

    def slowness_s(self, transport: SimulatedTransport) -> float:
        """The current extra delay of a route."""
        return self.slowed.get((transport.local[0], transport.remote[0]), 0.0)

    def at(self, when_s: float, call: Callable[..., object], *args: Any) -> None:
        """Schedule a network event, which happens even if the sender dies first."""
        self.loop.schedule(Handle(call, args, self._context, when_s))

    def set_distance(self, one: str, other: str, round_trip_s: float) -> None:
        """Add a round-trip time to the data, handshakes and resets between two hosts."""
        self._distances_s[one, other] = self._distances_s[other, one] = round_trip_s / 2
        self.simulation.trace("distance", one, other, round_trip_s)

    def limit_bandwidth(self, routes: Iterable[tuple[str, str]], bytes_per_s: float) -> Bottleneck:
        """Make some routes, each a (source, target) pair, share one link.

        Raises:
            ValueError: The bandwidth is not positive, or a route has a limit already.
        """
        routes = list(routes)
        if bytes_per_s <= 0 or self.bottlenecks.keys() & routes:
            raise ValueError("a route can have one bandwidth limit, which must be positive")
        link = Bottleneck(bytes_per_s, lambda wait_s, call: self.at(self.loop.now_s + wait_s, call))
        self.bottlenecks.update(dict.fromkeys(routes, link))
        self.simulation.trace("bandwidth", str(routes), bytes_per_s)
        return link

    # --- faults --------------------------------------------------------------------------------

    def block(self, source: str, target: str) -> None:
        """Block traffic from one host to another, until `unblock` or `heal`."""
        self.blocked[source, target] = self.blocked.get((source, target), 0) + 1
        self.simulation.trace("block", source, target)

    def partition(self, one: str, other: str) -> None:
        """Block both directions."""
        self.block(one, other)
        self.block(other, one)

    def slow(self, source: str, target: str, seconds: float) -> None:
        """Delay traffic from one host to another, until `heal`."""
        self.slowed[(source, target)] = seconds
        self.simulation.trace("slow", source, target, seconds)

    def delay_next(
        self, matches: Callable[[str, str, bytes], object], seconds: float | None = None
    ) -> Delay:
        """Hold back the next matching write, and all later data in its direction.

        Other connections work, so the sender can time out and retry. The data still arrives, even
        if the sender has closed the connection or died. `heal` does not end the delay.

        Args:
            matches: Called with the source host, the target host and the bytes of each write.
            seconds: How long the data is held; None holds it until the result's ``release()``.

        Returns:
            The delay. Its ``caught`` says whether a write has matched.
        """
        delay = Delay(self, seconds)
        self.triggers[delay] = matches
        return delay

    def heal(self) -> None:
        """Remove every block and extra delay; held-back data arrives now."""
        self.slowed.clear()
        self.no_route.clear()
        self.blocked = dict.fromkeys(self.blocked, 1)
        self.unblock(list(self.blocked))

    def unblock(self, ways: Iterable[tuple[str, str]]) -> None:
        """Unblock routes; a route that was blocked twice must be unblocked twice."""
        for source, target in ways:
            left = self.blocked.pop((source, target), 0) - 1
            if left > 0:
                self.blocked[source, target] = left
            self.simulation.trace("unblock", source, target)
        held, self._held = self._held, {}
        for transport in held:
            self.at(self.loop.now_s, self._release, transport)

    def _release(self, transport: SimulatedTransport) -> None:
        if self.is_blocked(transport.local[0], transport.remote[0]):
            self._held[transport] = None  # blocked again at this very moment
            return
        pieces, transport.held = transport.held, []
        for piece in pieces:
            transport.land(piece)

    def cut(self, one: str, other: str) -> None:
        """Reset every connection between two hosts."""
        self.simulation.trace("cut", one, other)
        for transport in list(self.transports):
            if {transport.local[0], transport.remote[0]} == {one, other}:
                transport.fail(ConnectionResetError("simulated cut"))

    def silence(self, one: str, other: str) -> None:
        """Drop all further data of the open connections between two hosts, and tell neither.

        New connections work, as after a firewall has lost its connection table.
        """
        self.simulation.trace("silence", one, other)
        for transport in self.transports:
            if {transport.local[0], transport.remote[0]} == {one, other}:
                transport.silent = True

    def set_down(self, host: str, down: bool) -> None:
        """Take a host offline, or bring it back online."""
        if down:
            self._down[host] = None
        else:
            self._down.pop(host, None)

    def is_up(self, host: str) -> bool:
        """Whether a host is up."""
        return host not in self._down

    def is_blocked(self, source: str, target: str) -> bool:
        """Whether traffic from one host to another is blocked."""
        return (source, target) in self.blocked

    def hold(self, transport: SimulatedTransport, piece: bytes | None) -> None:
        """Buffer arriving data until the route is unblocked."""
        transport.held.append(piece)
        self._held[transport] = None

    def forget(self, process: SimulatedProcess, *, reset: bool) -> None:
        """Remove everything that a killed process had open."""
        for address, server in list(self.listeners.items()):
            if server.process is process:
                del self.listeners[address]
        for transport in list(self.transports):
            if transport.process is process:
                self.transports.pop(transport)
                transport.lost = transport._closing = True
                transport._discard_unsent()
                if reset:
                    transport._send_reset(0.0)

    # --- what the loop asks for ----------------------------------------------------------------

    def listen(self, factory: Callable[[], Any], host: str, port: int) -> SimulatedServer:
        """Open a listener; port 0 picks a free port.

        Raises:
            OSError: The address is taken (EADDRINUSE).
        """
        if port == 0:
            port = self._take_port()
        address = (host, port)
        if address in self.listeners:
            raise OSError(98, f"error while attempting to bind on address {address}")
        server = SimulatedServer(self, factory, address)
        self.listeners[address] = server
        return server

    async def connect(self, factory: Callable[[], Any], host: str, port: int) -> tuple[Any, Any]:
        """Open a connection from the current process's host.

        Raises:
            ConnectionRefusedError: The host is up, but no server listens on the port.
            TimeoutError: The host is down or cannot be reached.
            OSError: A router reports the host as unreachable (EHOSTUNREACH).
        """
        process = current_process.get()
        source = process.host if process is not None else "127.0.0.1"
        await asyncio.sleep(self.latency_s((source, host)) + self.latency_s((host, source)))
        if (source, host) in self.no_route:
            raise OSError(113, "no route to host")
        for pause_s in _CONNECT_TRIES_S:
            if self._is_reachable(source, host):
                break
            await asyncio.sleep(pause_s)
        else:
            raise TimeoutError(110, "simulated connect timeout")
        server = self.listeners.get((host, port))
        if server is None:
            raise ConnectionRefusedError(111, f"nobody listens on {host}:{port}")
        local, remote = (source, self._take_port()), (host, port)
        near = SimulatedTransport(self, local, remote)
        far = server.context.run(SimulatedTransport, self, remote, local)
        near.peer, far.peer = far, near
        near.protocol = factory()
        self.transports[near] = self.transports[far] = None
        self.simulation.trace("connect", source, local[1], host, port)
        near.protocol.connection_made(near)
        self.loop.call_soon(far.accepted, server, context=far._context)
        return near, near.protocol

    def _is_reachable(self, one: str, other: str) -> bool:
        blocked = self.is_blocked(one, other) or self.is_blocked(other, one)
        return not blocked and self.is_up(other)

    def _take_port(self) -> int:
        self._next_port += 1
        return self._next_port
