"""One client connection: decodes and dispatches requests, and writes responses. The hot path.

Rules:

- Everything decoded from one read is answered with one write.
- A handler is a plain function. It returns the response's frame, or None if there is none or if it
  comes later through `Connection.respond`. Responses may be sent out of order; the correlation id
  tells them apart.
- A client whose first frame is Kafka's gets another connection object: see `network.detection`.
- The first request is the handshake, followed by the login if the broker requires authentication.
  Before both are done, frames are limited to 64 KiB and nothing else is served.
- Decoded requests queue in the backlog, and stay there while the connection is paused: see
  `network.pauses`. A paused connection is not read.
- Requests are served in the connection's turns: see `network.scheduler`. A connection that waits
  for a turn is not read, so the client's further requests stay in its socket.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, cast

from streambus_broker.clocks import perf_counter_ns
from streambus_broker.config.listeners import DEFAULT
from streambus_broker.errors import FencedError, LimitError, RefusedError
from streambus_broker.network.abandonment import PendingChange, has_left, is_readable
from streambus_broker.network.confirmations import Confirmations
from streambus_broker.network.detection import is_kafka
from streambus_broker.network.memory import SMALL_BYTES, Account
from streambus_broker.network.pauses import NEVER_TICK, Pauses
from streambus_broker.network.receive_buffer import BACKLOG_REQUESTS_MIN, limit_receive_buffer
from streambus_broker.network.refusals import REPEATED, Refusal, is_lasting, resource_of
from streambus_broker.network.request_order import next_number
from streambus_broker.network.scheduler import Flow
from streambus_broker.network.send_queue import SendQueue
from streambus_broker.network.starting import refusal_to_send
from streambus_broker.security.principal import user_of
from streambus_protocol import (
    FRAME_HEADER,
    ApiKey,
    ErrorCode,
    ErrorResponse,
    Frame,
    FrameDecoder,
    FrameFlags,
    ProtocolError,
    decode_message,
    encode_frame,
    encode_message,
    find_api,
    split_trace,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Set
    from contextlib import AbstractContextManager

    from streambus_broker.network.context import ServerContext
    from streambus_broker.security.principal import Principal
    from streambus_protocol.sasl import ScramKeys

_HEADER_BYTES = FRAME_HEADER.size
_unpack_header = FRAME_HEADER.unpack_from
_LENGTH_FIELD_BYTES = 4  # the size of the length field itself
LONG_READ_BYTES = 64 * 1024  # libuv stops reading by itself after a read below this size
_BURST_BYTES_MAX = 512 * 1024  # libuv reads up to 32 times in a row, before any timer fires
_TURN_REQUESTS_MAX = 128  # each may start a task, whose cost is not known yet
_UNFLUSHED_S_MAX = 0.25  # how long responses wait for the remaining requests of their read
_LONG_PAUSE_TICKS = 2  # one to two seconds; it must stay below `FAILOVER_S`
_FLUSH_BYTES = 256 * 1024  # a larger response does not wait for the rest of its turn
_COALESCED_BYTES_MAX = 16 * 1024
_PROGRESS_BYTES = 16 * 1024  # the largest TLS record
_RESPONSE = int(FrameFlags.RESPONSE)
_ERROR = int(FrameFlags.RESPONSE | FrameFlags.ERROR)
_TRACED = int(FrameFlags.TRACED)
_HANDSHAKE = int(ApiKey.HANDSHAKE)
_TLS_HANDSHAKE = 0x16  # the first byte of a client that speaks TLS
_NO_TLS = "a client connected with TLS, but this broker has no certificates"


class ApiStats:
    """Plain counters of one API, added to on the hot path and read when metrics are scraped.

    Attributes:
        errors: Requests answered with an error as a whole.
        ns_total: Time spent in the handler, in nanoseconds.
        buckets: A latency histogram. Bucket n counts requests whose duration in nanoseconds has bit
            length n, and so is below 2**n.
    """

    __slots__ = ("buckets", "errors", "ns_total")

    def __init__(self) -> None:
        self.errors = 0
        self.ns_total = 0
        self.buckets = [0] * 64

    @property
    def requests(self) -> int:
        """Requests served."""
        return sum(self.buckets)


class Route:
    """The handler and counters of one API version.

    Attributes:
        is_urgent: Whether a client's latency depends on these requests.
        coalesces: Whether they are served in batches now: see `network.coalescing`.
    """

    __slots__ = ("api", "coalesces", "handler", "is_urgent", "stats", "version")

    def __init__(
        self,
        api: int,
        version: int,
        handler: Callable[[Connection, int, int, bytes], bytes | None],
        stats: ApiStats,
        *,
        is_urgent: bool,
    ) -> None:
        self.is_urgent = is_urgent
        self.coalesces = False
        self.api = api
        self.version = version
        self.handler = handler
        self.stats = stats


class SaslState:
    """A connection's logins: see `requests.logins`."""

    __slots__ = ("channel_binding", "has_session", "is_verifying", "issued_s", "keys", "login")

    def __init__(self) -> None:
        self.login: Any = None  # the login in progress
        self.is_verifying = False  # a login message is being checked
        self.keys: Mapping[str, ScramKeys] | None = None  # the keys that verified the login
        self.issued_s: int | None = None  # of the token, if the login used one
        self.has_session = False  # a login has succeeded, which the client can repeat
        self.channel_binding: bytes | None = None  # binds logins to this TLS connection


class Connection(asyncio.Protocol):
    """One client's connection, created by the server's listener.

    Attributes:
        offers_binding: Whether this protocol's clients support SASL channel binding.
        receives_errors: Whether those clients understand an error response that refuses the
            connection.
        serves_brokers: Whether other brokers use this protocol.
        needs_handshake: Whether a client has to send its first request within the handshake
            timeout, even if it need not log in.
        sees_coordination_topic: Whether every client may describe the coordination topic, because
            the protocol has no other way to find a coordinator.
    """

    offers_binding: ClassVar[bool] = True
    receives_errors: ClassVar[bool] = True
    serves_brokers: ClassVar[bool] = True
    needs_handshake: ClassVar[bool] = True
    sees_coordination_topic: ClassVar[bool] = True

    __slots__ = (
        "_backlog",
        "_built_bytes",
        "_coalesced",
        "_confirmations",
        "_decoder",
        "_deferred_bytes",
        "_flushed_tick",
        "_has_had_backlog",
        "_out",
        "_send_queue",
        "_serving",
        "_unflushed_s",
        "account",
        "address",
        "client_id",
        "confirms_changes",
        "decodes_grants",
        "exceeded_limit",
        "expiry_tick",
        "fetch_session",
        "first_bytes",
        "flow",
        "frame_began_tick",
        "is_closed_by_broker",
        "is_handshake_done",
        "is_peer",
        "last_active_tick",
        "listener",
        "number",
        "opened_tick",
        "pauses",
        "pending",
        "permission_cache",
        "principal",
        "produce_fast_path",
        "ready",
        "sasl",
        "server",
        "transport",
    )

    def __init__(self, server: ServerContext[Connection, Route]) -> None:
        self.server = server
        self.number = next_number()  # a client that reconnects gets a higher one
        self.transport: asyncio.Transport = cast("asyncio.Transport", None)
        self.address = ""  # empty until admitted
        self.listener = DEFAULT  # selects the brokers' addresses in responses
        self.client_id = ""  # selects the client quotas
        self.confirms_changes = False  # see `network.confirmations`
        self.decodes_grants = False  # whether an error frame may hold a `MissingGrant`
        self._confirmations: Confirmations | None = None
        self.exceeded_limit = ""  # the connection limit exceeded, if it uses a reserved slot
        self.principal: Principal | None = None  # the authenticated identity
        self.permission_cache: Set[Any] = frozenset()  # see `requests.authorizer`
        self.is_closed_by_broker = False  # the broker has ended the connection, not the client
        self.is_handshake_done = False  # the handshake was done
        self.first_bytes: bytes | None = b""  # None once the protocol is settled
        self.is_peer = False  # the client is another broker
        self.ready = False  # the login is done too, or not needed
        self.sasl = SaslState()
        self.expiry_tick = NEVER_TICK  # the tick at which the authentication expires
        self.pending = 0  # requests whose responses come later
        self.opened_tick = self.last_active_tick = server.tick
        self.frame_began_tick = -1  # negative unless the decoder holds a part of a frame
        self.pauses = Pauses()
        self.produce_fast_path: Any = None  # see `requests.fast_path`
        self.fetch_session: Any = None  # see `partitions.consumer_sessions`
        self._decoder: Any = FrameDecoder(server.handshake_bytes_max)
        self._coalesced = b""  # whole requests that wait: see `network.coalescing`
        self._out: list[bytes] = []
        self._deferred_bytes = 0  # the size of the deferred responses in `_out`
        self._built_bytes = 0  # the size of the large responses that are not flushed yet
        self._send_queue: SendQueue | None = None  # most connections never need one
        self.account = Account(server.memory, self._evict, self._sent_bytes)
        self._serving = False
        self._has_had_backlog = False
        self._flushed_tick = -NEVER_TICK
        self._unflushed_s = 0.0
        self.flow = Flow()
        self._backlog: deque[Any] = deque()  # the decoded frames that are not served yet

    # --- asyncio.Protocol ----------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Admit or refuse the client."""
        self.transport = cast("asyncio.Transport", transport)
        self.server.connection_opened(self)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - an override
        """Drop the queued requests and responses."""
        if self.fetch_session is not None:
            self.fetch_session.close()
        if self._confirmations is not None:
            self._confirmations.close()
            self._confirmations = None
        self._backlog.clear()
        self._out.clear()
        self.drop_unsent()
        self.server.connection_closed(self)

    def data_received(self, data: bytes) -> None:
        """Decode the bytes, serve every complete request, and respond in one write."""
        server = self.server
        size = len(data)
        self.last_active_tick = server.tick
        server.bytes_in += size
        if size >= LONG_READ_BYTES:
            self._limit_burst(size)
        if (
            self.frame_began_tick < 0
            and self.ready
            and size >= _HEADER_BYTES
            and not (self.pauses.stops_serving or self._backlog)
        ):
            length, api, version, flags, correlation_id = _unpack_header(data)
            if length == size - _LENGTH_FIELD_BYTES and not flags:
                route = server.routes.get(api << 8 | version)
                if route is not None:
                    if route.coalesces and size + len(self._coalesced) <= _COALESCED_BYTES_MAX:
                        if not self._coalesced:
                            server.coalescing.add(self)
                        self._coalesced += data
                        return
                    if not self._coalesced and server.scheduler.begin(self.flow):
                        try:
                            self._serve_single(route, correlation_id, data[_HEADER_BYTES:])
                        finally:
                            server.scheduler.end()
                        server.after_read()
                        return
        if self.first_bytes is None:
            data, self._coalesced = self._coalesced + data, b""
            self.take(data)
        else:
            self._detect_protocol(self.first_bytes + data)

    def _detect_protocol(self, data: bytes) -> None:
        self.first_bytes = data
        if self.is_held or (speaks_kafka := is_kafka(data)) is None:
            return
        if speaks_kafka:
            self.server.adopt_kafka_client(self)
        else:
            self.first_bytes = None
            self.take(data)

    def _limit_burst(self, size: int) -> None:
        """Yield to the event loop before the next read, once a burst exceeds `_BURST_BYTES_MAX`."""
        self.pauses.burst_bytes += size
        if self.pauses.burst_bytes > _BURST_BYTES_MAX:
            self.pauses.burst_bytes = 0
            if not self.pauses.stops_serving:
                self.transport.pause_reading()
                self.server.loop.call_soon(self.maybe_resume_reading)

    def take(self, data: bytes) -> None:
        """Queue the requests that the bytes complete, and serve them unless paused."""
        try:
            frames = self._decoder.receive(data)
        except ProtocolError as error:
            speaks_tls = not self.ready and data[0] == _TLS_HANDSHAKE
            problem = ProtocolError(_NO_TLS) if speaks_tls else error
            self.server.close_on_protocol_error(self, problem)
            return
        if self._decoder.pending_bytes or self.frame_began_tick >= 0:
            self._track_partial_frame(len(data), has_completed=bool(frames))
        if backlog := self._backlog:  # it waits for a turn, or for the end of a pause
            backlog += frames
            return
        backlog += frames
        self._serve_backlog()
        self.server.after_read()

    def _track_partial_frame(self, read_bytes: int, *, has_completed: bool) -> None:
        """Update the timeout and the memory charge of the unfinished frame."""
        server, size_bytes = self.server, self._decoder.pending_bytes
        if self.frame_began_tick >= 0 and has_completed:
            self.frame_began_tick = -1
            server.release_memory(self)
        if size_bytes:
            if self.frame_began_tick < 0 or restarts_timeout(size_bytes, read_bytes):
                self.frame_began_tick = server.tick
            server.reserve_memory(self, size_bytes)

    def process_coalesced(self) -> None:
        """Serve the requests that were delayed for batching, unless the connection has closed."""
        if self._coalesced and not self.transport.is_closing():
            data, self._coalesced = self._coalesced, b""
            try:
                self.take(data)
            except Exception as error:  # noqa: BLE001 - as after a read, only this client suffers
                self.server.log_unexpected(_unpack_header(data)[1], error)
                self.abort()

    def eof_received(self) -> bool:
        """Close when the client has closed its side."""
        if self._coalesced:
            self.flow.is_exempt = True  # there is no later turn
            self.process_coalesced()
        self._write_unsent()
        return False

    def pause_writing(self) -> None:
        """Queue further responses, because the kernel takes no more."""
        self.account.is_blocked = True
        self._unsent().feed()

    def resume_writing(self) -> None:
        """Send queued responses; once few are left, serve the backlog and resume reading."""
        self.account.is_blocked = False
        queue = self._unsent()
        queue.feed()
        if self.is_write_paused and not (self._is_full(queue) or self.transport.is_closing()):
            self.pauses.set_writing(is_paused=False)
            self._resume()

    def abort(self) -> None:
        """End the connection at once, and drop its requests and responses."""
        self.is_closed_by_broker = True
        self.transport.abort()

    def close(self) -> None:
        """End the connection after its buffered responses, and drop its requests."""
        self.is_closed_by_broker = True
        self.flush()
        self._write_unsent()
        self.transport.close()

    def expire_session(self) -> None:
        """Expire the session: serve nothing until the client reauthenticates or times out."""
        self.ready = False
        self.produce_fast_path = None
        self.opened_tick = self.server.tick

    @property
    def has_login_ended(self) -> bool:
        """Whether its credential has expired or was revoked; closing it then implies no crash."""
        return self.server.tick >= self.expiry_tick

    # --- pauses --------------------------------------------------------------------------------

    @property
    def access(self) -> tuple[int, Principal | None]:
        """The access version and the principal; a change of either ends cached permissions."""
        return self.server.access_version, self.principal

    @property
    def has_backlog(self) -> bool:
        """Whether decoded requests wait to be served."""
        return bool(self._backlog)

    @property
    def is_backed_up(self) -> bool:
        """Whether the queued responses exceed the per-connection limit."""
        return self.pauses.is_write_paused or self._deferred_bytes > self.server.response_bytes_max

    @property
    def is_held(self) -> bool:
        """Whether the broker has paused the connection: see `hold_requests`."""
        return self.pauses.hold_count > 0

    @property
    def is_write_paused(self) -> bool:
        """Whether the client has stopped reading its responses."""
        return self.pauses.is_write_paused

    def is_delayed(self) -> bool:
        """Whether the broker has just paused the connection, so that requests may be unread."""
        pauses = self.pauses
        was_held = self.is_held or pauses.ticks > 0 or self.server.tick - pauses.released_tick <= 1
        return was_held and not self.transport.is_closing()

    def has_delayed_requests(self) -> bool:
        """Like `is_delayed`, but False as soon as the broker has caught up after a short pause."""
        is_behind = self.is_held or self.pauses.ticks > 0 or self.frame_began_tick >= 0
        return self.is_delayed() and (
            is_behind or is_readable(self.transport.get_extra_info("socket"))
        )

    def count_tick(self) -> None:
        """Note whether the broker has paused the connection at this tick."""
        self.pauses.count_tick()
        if self.flow.waiting and self.server.tick - self.pauses.released_tick > 1:
            self.opened_tick += 1  # a tick without a turn does not count toward the login's timeout
        if self.pauses.ticks >= _LONG_PAUSE_TICKS:
            self.produce_fast_path = None  # which does not check `is_abandoned`

    def is_abandoned(self) -> bool:
        """Whether the client has left during a long pause, probably to resend its requests.

        While responses are being sent, a failed write reveals that without an extra system call.
        """
        silent_ticks = min(self.pauses.ticks, self.server.tick - self._flushed_tick)
        return silent_ticks >= _LONG_PAUSE_TICKS and has_left(self.transport)

    def guard_change(self, correlation_id: int) -> AbstractContextManager[None]:
        """A context whose change starts only while this client waits for a request's response."""
        if not self.confirms_changes:
            return PendingChange(self.transport)
        if self._confirmations is None:
            self._confirmations = Confirmations(self.respond, lambda: self.is_held)
        return PendingChange(self.transport, partial(self._confirmations.request, correlation_id))

    def hold_requests(self) -> None:
        """Pause reading and serving until a matching call of `release_requests`."""
        self.pauses.hold()
        self.transport.pause_reading()

    def release_requests(self) -> None:
        """Undo `hold_requests`: serve the queued requests, then resume reading."""
        self.pauses.release(self.server.tick)
        self.flow.idle_since_s = self.server.scheduler.steady_s()  # a paused client is not idle
        if not self.transport.is_closing():
            self._resume()

    def pause_for(self, pause_ms: int) -> None:
        """Pause reading and serving for ``pause_ms``."""
        self.hold_requests()
        self.server.loop.call_later(pause_ms / 1000, self.release_requests)

    def _resume(self) -> None:
        if not (self.pauses.stops_serving or self._serving):
            self._serve_backlog()
        self.maybe_resume_reading()

    def maybe_resume_reading(self) -> None:
        """Resume reading, unless the connection is still paused or is closing."""
        pauses = self.pauses
        if not (pauses.stops_serving or pauses.is_over_budget or self.transport.is_closing()):
            self.transport.resume_reading()

    # --- responses -----------------------------------------------------------------------------

    def respond(self, frame: bytes) -> None:
        """Send a response, or buffer it if requests are currently being served."""
        if self._serving:
            self._out.append(frame)
        elif not self.transport.is_closing():
            self._send(frame)

    def push(self, frame: bytes) -> None:
        """Send a frame for a request that stays pending, after any buffered responses."""
        if self._out or self._serving:
            self._out.append(frame)
        elif not self.transport.is_closing():
            self._send(frame)

    def respond_deferred(self, frame: bytes) -> None:
        """Send the response to a request that was counted as pending.

        It waits for the server's next flush only if it might share a write with other responses.
        """
        self.pending -= 1
        if not self._out and not self._serving:
            is_last = not (self.pending or self._backlog)
            if is_last and not (self._built_bytes or self.transport.is_closing()):
                self._flushed_tick = self.server.tick
                self._send(frame)
                return
            self.server.dirty.append(self)
            self.server.flush_soon()
        self._deferred_bytes += len(frame)
        self._out.append(frame)

    def complete_pending(self) -> None:
        """Like `respond_deferred`, for a response that is already queued."""
        self.pending -= 1
        if self.pending or self._serving or self._backlog:
            self.server.dirty.append(self)
            self.server.flush_soon()
        else:
            self.flush()

    def flush(self) -> None:
        """Write the buffered responses."""
        if self._out and not self._serving:
            self._write_out()

    def _write_out(self) -> None:
        frames, self._deferred_bytes = b"".join(self._out), 0
        self._out.clear()
        self._flushed_tick = self.server.tick
        if self._built_bytes:
            self.charge_built(-self._built_bytes)
        if not self.transport.is_closing():
            self._send(frames)

    def charge_built(self, size_bytes: int) -> None:
        """Charge a finished response to the memory budget, until `flush` sends it."""
        self._built_bytes += size_bytes
        self.account.charge("built", self._built_bytes)

    def drop_unsent(self) -> None:
        """Free the responses that a closed transport can no longer send."""
        self._send_queue, self.account.is_blocked = None, False
        self.account.close()

    def _send(self, frame: bytes) -> None:
        size = len(frame)
        self.server.bytes_out += size
        if size <= SMALL_BYTES and not self.account.is_blocked:
            self.transport.write(frame)
            return
        queue = self._unsent()
        if not self.is_peer:
            queue.limit_buffers(len(self.server.connections))
        queue.add(frame)
        queue.feed()
        if queue.size_bytes and not self.is_write_paused and self._is_full(queue):
            self.pauses.set_writing(is_paused=True)
            self.server.reading_paused += 1
            self.transport.pause_reading()

    def _is_full(self, queue: SendQueue) -> bool:
        """Whether to stop serving requests. Heartbeats still pass one large response."""
        return queue.size_bytes > self.server.response_bytes_max or (
            self.server.memory.is_tight and not self.is_peer and queue.waiting_bytes > SMALL_BYTES
        )

    def _unsent(self) -> SendQueue:
        if self._send_queue is None:
            self._send_queue = SendQueue(self.transport, self.account)
        return self._send_queue

    def _write_unsent(self) -> None:
        """Pass all responses to the transport, which sends them before it closes."""
        if self._send_queue is not None:
            self._send_queue.feed(everything=True)

    def has_sent_more(self) -> bool:
        """Whether the client has read part of a long response since the last call."""
        return self._send_queue is not None and self._send_queue.has_sent_more()

    def _sent_bytes(self) -> int:
        return 0 if self._send_queue is None else self._send_queue.sent_bytes

    def _evict(self, detail: str) -> None:
        self.server.close_with_reason(self, "slow_reader", detail)
        self._unsent().clear()

    @property
    def is_encrypted(self) -> bool:
        """Whether the client speaks TLS."""
        return self.transport.get_extra_info("ssl_object") is not None

    @property
    def accepts_secrets(self) -> bool:
        """Whether the client may log in by sending its password or token."""
        return self.is_encrypted

    def complete_handshake(self) -> None:
        """Record that the handshake is done; a login may have to follow."""
        self.is_handshake_done = True
        self.account.is_exempt |= self.is_peer
        self.flow.is_exempt = self.is_peer
        if not self.server.requires_login(self):
            self.accept_large_frames()

    def accept_large_frames(self) -> None:
        """Allow full-size frames, once the client has logged in or if no login is required."""
        self.ready = True
        self._decoder.frame_bytes_max = self.server.frame_limit(self)

    # --- serving -------------------------------------------------------------------------------

    def _serve_single(self, route: Route, correlation_id: int, body: bytes) -> None:
        """The fast path of `_serve_backlog` for a read with exactly one request and no flags."""
        started_ns = perf_counter_ns()
        server, out = self.server, self._out
        self._serving = True
        try:
            response = route.handler(self, route.version, correlation_id, body)
        except Exception as error:  # noqa: BLE001 - one bad request must not affect others
            frame = Frame(route.api, route.version, 0, correlation_id, body)
            response = self._error_response(frame, route, error)
        self._serving = False
        if out or self._built_bytes:
            if response is not None:
                out.append(response)
            self.flush()
        elif response is not None:
            self._send(response)
        if server.due:
            server.complete_ready_fetches()
        now_ns = perf_counter_ns()
        took_ns = now_ns - started_ns
        stats = route.stats
        stats.ns_total += took_ns
        stats.buckets[took_ns.bit_length()] += 1
        busy_poll = server.busy_poll
        busy_poll.last_ns = now_ns
        if busy_poll.may_begin and route.is_urgent:
            busy_poll.begin()

    def _serve_backlog(self) -> None:
        """Serve the queued requests for one turn, and send their responses in one write."""
        backlog, scheduler = self._backlog, self.server.scheduler
        if backlog and scheduler.begin(self.flow):
            self._serving, count = True, 1
            try:
                while not self.pauses.stops_serving and (self.ready or not self._is_refused()):
                    self._serve_next(backlog)
                    if not backlog or count >= _TURN_REQUESTS_MAX or scheduler.is_turn_over():
                        break
                    count += 1
            finally:
                self._serving = False
                scheduler.end()
        if backlog:
            if len(backlog) >= BACKLOG_REQUESTS_MIN and not (self._has_had_backlog or self.is_peer):
                self._has_had_backlog = True
                limit_receive_buffer(self.transport)
            if not (self.pauses.stops_serving or self._is_refused()):
                self._wait_for_turn()
                return
        self.flush()
        if self.server.due:  # one fetch response covers the appends of all connections
            self.server.flush_soon()

    def _is_refused(self) -> bool:
        return not self.ready and self.transport.is_closing()

    def _wait_for_turn(self) -> None:
        """Pause until the backlog's turn.

        Nothing is written yet: that would reset the connection of a client that has closed after
        its last record with acks=0.
        """
        # The backlog is one read, and the request that this read has completed.
        server, first = self.server, self._backlog[0]  # Kafka's frames are bytes
        size_bytes = len(first[-1] if isinstance(first, tuple) else first)
        self.hold_requests()
        server.decoding_started(size_bytes)
        server.scheduler.defer(self.flow, partial(self._take_turn, server.steady_s(), size_bytes))
        if server.due:
            server.flush_soon()

    def _take_turn(self, queued_s: float, size_bytes: int) -> None:
        server = self.server
        server.decoding_ended(size_bytes)
        is_paused = self.pauses.hold_count > 1 or self.is_write_paused  # not only for this turn
        if is_paused or self._unflushed_s >= _UNFLUSHED_S_MAX:
            self._unflushed_s = 0.0
            self.flush()
        try:
            self.release_requests()
        except Exception:
            self.abort()  # as the event loop does after a failed read
            raise
        if self._backlog:  # one pause of the process does not count fully
            self._unflushed_s += min(server.steady_s() - queued_s, _UNFLUSHED_S_MAX / 5)
        else:
            self._unflushed_s = 0.0

    def _serve_next(self, frames: deque[Any]) -> None:
        """Remove and serve the first request."""
        api, version, flags, correlation_id, body = frame = frames.popleft()
        server = self.server
        route = server.routes.get(api << 8 | version)
        started_ns = perf_counter_ns()
        tracing = None
        try:
            if flags:
                if flags & _RESPONSE:
                    if self._confirmations is None or api != _HANDSHAKE:
                        raise ProtocolError("a client sent a response instead of a request")
                    self._confirmations.receive(correlation_id, is_confirmed=flags == _RESPONSE)
                    return
                if flags & _TRACED:
                    context, body = split_trace(body)
                    if server.tracer is not None:
                        tracing = server.tracer.request(context, api)
            if tracing is not None:
                with tracing:
                    response = self._handle(route, frame, body)
            elif route is None or not self.ready:
                response = self._handle(route, frame, body)
            else:
                response = route.handler(self, version, correlation_id, body)
        except Exception as error:  # noqa: BLE001 - one bad request must not affect others
            response = self._error_response(frame, route, error)
        if route is not None:
            stats = route.stats
            took_ns = perf_counter_ns() - started_ns
            stats.ns_total += took_ns
            stats.buckets[took_ns.bit_length()] += 1
        if response is not None:
            self._out.append(response)
            if len(response) > _FLUSH_BYTES:
                self._write_out()

    def _handle(self, route: Route | None, frame: Frame, body: bytes) -> bytes | None:
        """Serve an unusual request: early (before the handshake), unknown, or traced."""
        if not self.is_handshake_done and frame.api != _HANDSHAKE:
            self.server.close_on_protocol_error(
                self, ProtocolError("a request came before the handshake")
            )
            return None
        if route is None:
            find_api(frame.api, frame.version)  # raises the specific error
            raise ProtocolError(f"API {frame.api} is not served here")
        return route.handler(self, frame.version, frame.correlation_id, body)

    def record_refusal(self, refusal: Refusal) -> None:
        """Report a refusal of this client, unless the broker is still loading its metadata."""
        if not self.is_peer and self.server.is_caught_up():
            client = user_of(self.principal), self.client_id, self.address
            self.server.refusals.record(client, refusal)

    def record_error(self, error: Exception, resource: Callable[[], str]) -> None:
        """Like `record_refusal`, for a whole request. Access checks report their own denials."""
        if isinstance(error, FencedError):
            remedy = "Give each producer its own transactional.id, or raise its timeout."
            refusal = Refusal(resource(), error.code, error.detail, remedy=remedy)
            self.record_refusal(refusal._replace(threshold=REPEATED))
        elif (
            isinstance(error, RefusedError | ProtocolError) and error.code != ErrorCode.NOT_ALLOWED
        ):
            is_limit = isinstance(error, LimitError)
            if is_limit or is_lasting(error.code):
                self.record_refusal(Refusal(resource(), error.code, str(error), is_limit))

    def _error_response(self, frame: Frame, route: Route | None, error: Exception) -> bytes:
        self.record_error(error, lambda: native_resource(frame.api, frame.version, frame.body))
        if isinstance(error, ProtocolError):
            code, detail = error.code, str(error)
            self.server.bad_requests += 1
        elif isinstance(error, RefusedError):
            code, detail = refusal_to_send(error, is_caught_up=self.server.is_caught_up())
        else:
            code, detail = ErrorCode.INTERNAL, "internal broker error; see the broker's log"
            self.server.log_unexpected(frame.api, error)
        if route is not None:
            route.stats.errors += 1
        grant = error.missing_grant if isinstance(error, RefusedError) else None
        if grant and self.decodes_grants and code == ErrorCode.NOT_ALLOWED:  # not while starting
            body = encode_message(grant, 0)
            return encode_frame(frame.api, frame.version, _ERROR, frame.correlation_id, body)
        return error_frame(frame.api, frame.version, frame.correlation_id, code, detail)


def native_resource(api: int, version: int, body: bytes) -> str:
    """Apply `resource_of` to an encoded request; a large one is not decoded again."""
    request = None
    with suppress(ProtocolError):
        if len(body) <= SMALL_BYTES:
            request = decode_message(find_api(api, version).request, body, version)
    return resource_of(request)


def restarts_timeout(total_bytes: int, read_bytes: int) -> bool:
    """Whether a read that brings an unfinished request to ``total_bytes`` restarts its timeout.

    Each `_PROGRESS_BYTES` do, so a client cannot hold memory by sending single bytes. Nothing
    restarts the handshake timeout.
    """
    return total_bytes % _PROGRESS_BYTES < read_bytes


def error_frame(api: int, version: int, correlation_id: int, code: int, detail: str) -> bytes:
    """Build an error frame for a whole request."""
    body = encode_message(ErrorResponse(code, detail), 0)
    return encode_frame(api, version, _ERROR, correlation_id, body)


def response_frame(api: int, version: int, correlation_id: int, body: bytes) -> bytes:
    """Build a response's frame."""
    return encode_frame(api, version, _RESPONSE, correlation_id, body)
