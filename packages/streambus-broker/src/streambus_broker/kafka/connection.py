"""One Kafka client's connection: decodes requests, and sends responses in request order.

Rules:

- Kafka clients match each response to their oldest pending request. Requests are served as they
  come, and a response that is ready early waits for those before it.
- A client that sends an unreadable request is disconnected, as in Kafka: the client would misread
  an error frame as a normal response. ApiVersions alone is answered in every version.
- Everything else is as with native clients: see `network.connection`.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from time import perf_counter, perf_counter_ns, thread_time
from types import CoroutineType
from typing import TYPE_CHECKING, Any

from streambus_broker.errors import RefusedError
from streambus_broker.kafka.authorization import Refused, refuse_repeated_parts, split
from streambus_broker.kafka.fetch_session import serve_in_session
from streambus_broker.kafka.group.classic_requests import GroupRequest
from streambus_broker.kafka.large_responses import LARGE_REQUEST_BYTES, SlicedTranslation, is_large
from streambus_broker.kafka.offsets_topic import may_name_it, renamed
from streambus_broker.kafka.ordered_call import OrderedCall
from streambus_broker.kafka.produce import ProduceCall
from streambus_broker.kafka.sasl import (
    SASL_HANDSHAKE,
    TOKEN_HEADER,
    SaslAuthenticate,
    choose,
    is_login,
)
from streambus_broker.kafka.table import API_VERSIONS, SERVED, api_versions_response
from streambus_broker.kafka.topic_ids import with_names
from streambus_broker.network.calls import Turn, in_thread
from streambus_broker.network.connection import ApiStats, Connection
from streambus_protocol import ACKS_NONE, ApiKey, ErrorCode, ProtocolError, kafka
from streambus_protocol.kafka.messages.sasl_authenticate import SaslAuthenticateRequest

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    from streambus_broker.kafka.group.service import KafkaGroups
    from streambus_broker.kafka.table import Served
    from streambus_broker.kafka.translation import Translation
    from streambus_broker.network.calls import Call
    from streambus_broker.partitions.node import Node
    from streambus_broker.requests.pipeline import Pipeline

_PRODUCE_NAME = SERVED[0].name
_PRODUCE_HEADS = frozenset(
    version.to_bytes(4) for version in range(SERVED[0].version_min, SERVED[0].version_max + 1)
)
"""The first bytes (API key 0 and a version) of Produce frames, which may be large."""
_FETCH = SERVED[1]
_FETCH_HEADS = frozenset(
    _FETCH.key.to_bytes(2) + version.to_bytes(2)
    for version in range(_FETCH.version_min, _FETCH.version_max + 1)
)
_IN_FLIGHT_MAX = 100
"""The limit on in-flight requests per connection; reading pauses at this limit."""
_ENTRIES_MAX = 100_000
"""The limit on topics, partitions and groups per request.

Most handlers block the event loop while they process a request's entries.
"""
_DECODED_BYTES_MAX = 64 * 1024
"""A larger request, other than a produce or fetch, is decoded in the worker thread."""
_ENTRIES_PER_PARTITION = 5
"""Entries allowed per partition: a reassignment names a topic, a partition and three replicas."""


class KafkaCall(OrderedCall):
    """A request that a `Translation` serves.

    Attributes:
        client_id: The name that the client reports.
        refusals: Merges the errors for the request's unauthorized items into its response.
        is_renamed: Whether the name ``__consumer_offsets`` was translated in the request; see
            `offsets_topic`.
    """

    __slots__ = ("_task", "client_id", "is_renamed", "refusals", "translation")

    def __init__(
        self,
        connection: Connection,
        header: kafka.RequestHeader,
        translation: Translation,
        size_bytes: int,
    ) -> None:
        super().__init__(
            connection, translation.api, header.api_version, header.correlation_id, b"", _encode
        )
        self.translation = translation
        self.frame = None
        self.request_bytes = size_bytes
        self.client_id = header.client_id or ""
        self.refusals: Callable[[Any], Any] | None = None
        self.is_renamed = False

    @property
    def operation(self) -> Any:
        """The Kafka ACL operation to check, if it differs from the native API's."""
        return self.translation.operation

    def refusal(self, code: int, detail: str) -> bytes:
        """Build a response with the same error for every item of the request."""
        found = self.translation.refused(ErrorCode(code), detail)
        return self._frame(self.translation.to_response(found, self.throttle_ms))

    def answered(self, found: Any) -> bytes:
        """Build the response."""
        try:
            return self._frame(self.translation.to_response(found, self.throttle_ms))
        except Exception as error:  # noqa: BLE001 - one bad response must not affect others
            self.connection.server.unexpected(self.api, error)
            return self.refusal(ErrorCode.INTERNAL, ErrorCode.INTERNAL.advice)

    def defer(self, message: Any) -> bool:
        """Build a large response in a task; the connection's later requests wait for it."""
        if self.api is ApiKey.FETCH and not isinstance(self.translation, GroupRequest):
            return False
        if self.size_bytes < LARGE_REQUEST_BYTES and not is_large(message):
            return False
        connection = self.connection
        if self.api is ApiKey.AUTHENTICATE:  # building its response changes the connection's state
            return False
        connection.pending += 1
        connection.hold_requests()
        self._task = connection.server.loop.create_task(self._deliver_large(message))
        return True

    async def _deliver_large(self, found: Any) -> None:
        server = self.connection.server
        try:
            frame = await self._large_frame(found)
            if self.meter is not None and self._is_throttled(self.meter, frame):
                frame = await self._large_frame(found)
        except Exception as error:  # noqa: BLE001 - one bad response must not affect others
            server.unexpected(self.api, error)
            frame = self.refusal(ErrorCode.INTERNAL, ErrorCode.INTERNAL.advice)
        self.deliver(frame)
        self.connection.release_requests()
        server.flush_soon()

    async def _large_frame(self, found: Any) -> bytes:
        translation = self.translation
        turn = Turn(self.connection.server, translation.node.steady_s)
        await turn.wait()
        if isinstance(translation, SlicedTranslation):
            response = await turn.run(translation.steps(found, self.throttle_ms))
        else:
            response = translation.to_response(found, self.throttle_ms)
        return await in_thread(self._frame, response)

    def _frame(self, response: Any) -> bytes:
        if self.refusals is not None:
            response = self.refusals(response)
        frame = kafka.encode_response(response, self.version, self.correlation_id)
        # A fetch response names only the topics of its request.
        if self.is_renamed or (self.api is not ApiKey.FETCH and may_name_it(frame)):
            return kafka.encode_response(renamed(response), self.version, self.correlation_id)
        return frame


class TokenCall(KafkaCall):
    """A raw SASL token: neither the request nor the response has a header."""

    __slots__ = ()

    def _frame(self, response: Any) -> bytes:
        connection = self.connection
        assert isinstance(connection, KafkaConnection)
        connection.speaks_tokens = connection.login is not None
        if response.error_code:  # a raw token cannot carry an error
            connection.server.close_for(connection, "no_login", response.error_message or "")
            return b""
        return len(response.auth_bytes).to_bytes(4, "big") + bytes(response.auth_bytes)


def _encode(found: Any, call: Call) -> bytes:
    assert isinstance(call, KafkaCall)
    return call.answered(found)


class KafkaConnection(Connection):
    """One Kafka client's connection, created by the listener."""

    __slots__ = (
        "_codec",
        "_crowded",
        "_decoding",
        "_entries_max",
        "_groups",
        "_mechanism",
        "_node",
        "_order",
        "_pipeline",
        "sends_without_acks",
        "speaks_tokens",
    )
    offers_binding = False
    receives_errors = False
    serves_brokers = False

    def __init__(self, node: Node, pipeline: Pipeline, groups: KafkaGroups) -> None:
        super().__init__(node.server)
        self._groups = groups
        self._node = node
        self._pipeline = pipeline
        self._decoder = kafka.FrameDecoder(node.server.handshake_bytes_max)
        self._entries_max = max(_ENTRIES_MAX, _ENTRIES_PER_PARTITION * node.config.partitions_max)
        self._order: deque[OrderedCall | _Ready] = deque()
        self._codec: kafka.ProduceCodec | None = None  # of the last produce request
        self._crowded = False
        self._decoding: asyncio.Task[Any] | None = None  # of the first request in the backlog
        self._mechanism = ""  # selected by SaslHandshake
        self.sends_without_acks = False
        self.speaks_tokens = False  # SASL tokens are exchanged without Kafka headers

    def data_received(self, data: bytes) -> None:
        """Decode the bytes, and serve every whole request."""
        self.take_note(len(data))
        if not self.is_handshake_done and data[4:8] in _PRODUCE_HEADS:
            self.handshake()  # some clients ask one broker for versions, and then produce to all
        self.take(data)
        busy_poll = self.server.busy_poll
        busy_poll.last_ns = perf_counter_ns()
        if busy_poll.may_begin:
            busy_poll.begin()

    @property
    def is_backed_up(self) -> bool:
        """Whether the queued responses exceed the per-connection limit.

        This includes finished responses that are waiting for the responses to earlier requests.
        """
        order = self._order
        return self._write_paused or (
            len(order) > 1
            and sum(len(each.frame or b"") for each in order) > self.server.response_bytes_max
        )

    def flush(self) -> None:
        """Write the completed responses at the head of the queue."""
        order, out = self._order, self._out
        while order and (frame := order[0].frame) is not None:
            order.popleft()
            if frame:
                out.append(frame)
        super().flush()
        if self._crowded and len(order) < _IN_FLIGHT_MAX:
            self._crowded = False
            self.server.loop.call_soon(self.release_requests)

    def _serve_next(self, frames: deque[Any]) -> bytes | None:
        """Dequeue and serve the first request, and any produce requests merged with it.

        `flush` sends the responses.
        """
        started_ns, count = perf_counter_ns(), len(frames)
        stats = self._take_general_way(frames.popleft(), frames)
        if stats is None:
            return None
        if not self.ready:
            self.handshake()
        order = self._order
        # Requests with acks=0 are not counted. Pausing would flush other responses, and writing to
        # a client that has already closed would reset the connection before its last records are
        # read.
        if order and order[-1].frame == b"":
            order.pop()
        elif len(order) >= _IN_FLIGHT_MAX and not self._crowded:
            self._crowded = True
            self.hold_requests()
        took_ns = perf_counter_ns() - started_ns
        stats.ns_total += took_ns
        count -= len(frames)
        stats.buckets[(took_ns // count).bit_length()] += count
        return None

    def _produce(self, frame: bytes, rest: deque[bytes]) -> ApiStats | None:
        """Serve a produce request; return None if the connection was closed instead."""
        began_s, codec = perf_counter(), self._codec
        try:
            if codec is None or not codec.reads(frame):
                codec = self._codec = kafka.ProduceCodec(frame, self._entries_max // 2)
                self.sends_without_acks |= codec.acks == ACKS_NONE
            call = ProduceCall(self, self._node, codec, frame)
        except ProtocolError as error:
            self.server.garbage(self, error)
            return None
        if rest and self._pipeline.meter_of(self) is None:  # a quota may pause after any request
            call.join(rest)
        self._order.append(call)
        if not self._advance(call, began_s, is_new=True):
            self.pending += 1
            self.hold_requests()
            self.server.loop.call_soon(self._resume, call)
        return self._pipeline.stats_of(_PRODUCE_NAME)

    def _advance(self, call: ProduceCall, began_s: float, *, is_new: bool) -> bool:
        """Validate a produce request for one time slice.

        If validation is complete, serve the request and return True.
        """
        pipeline = self._pipeline
        has_rules = pipeline.has_rules
        try:
            if has_rules and is_new:
                call.authorize(pipeline)
            request = call.translate()
            if has_rules:
                pipeline.count_time(self, began_s)
            if request is None:
                return False
            call.frame = pipeline.pass_on(call, request)
        except Exception as error:  # noqa: BLE001 - one bad request must not affect others
            self._refuse(call, error, pipeline.stats_of(_PRODUCE_NAME))
        return True

    def _resume(self, call: ProduceCall) -> None:
        """Continue a large produce request; once it is done, serve the queued requests."""
        if not self._advance(call, perf_counter(), is_new=False):
            self.server.loop.call_soon(self._resume, call)
            return
        self.pending -= 1
        self.server.dirty.append(self)
        self.release_requests()
        self.server.flush_soon()

    def _take_general_way(self, frame: bytes, rest: deque[bytes]) -> ApiStats | None:
        """Dispatch a request frame to the handler of its API.

        Returns None if the request was requeued in ``rest``, or the connection was closed.
        """
        is_admitted = self.ready or not self.server.wants_login(self)
        head = frame[:4] if is_admitted and not self.speaks_tokens else b""
        if head in _PRODUCE_HEADS:
            return self._produce(frame, rest)
        if head in _FETCH_HEADS:
            call = serve_in_session(self._node, self._pipeline, self, frame, self._entries_max // 2)
            if call is not None:
                self._order.append(call)
                return self._pipeline.stats_of(_FETCH.name)
        try:
            header = TOKEN_HEADER if self.speaks_tokens else kafka.read_request_header(frame)
            if header.api_key == API_VERSIONS:
                response, version = api_versions_response(header.api_version)
                reply = kafka.encode_response(response, version, header.correlation_id)
                self._order.append(_Ready(reply))
                return self._pipeline.stats_of("kafka_api_versions")
            if header.api_key == SASL_HANDSHAKE:
                return self._choose_mechanism(frame, header)
            if not (is_admitted or is_login(header.api_key)):
                detail = "Kafka clients must authenticate: set security.protocol=SASL_SSL"
                self.server.close_for(self, "no_login", detail)
                return None
            return self._translate(frame, header, rest)
        except ProtocolError as error:
            self.server.garbage(self, error)
            return None

    def _choose_mechanism(self, frame: bytes, header: kafka.RequestHeader) -> ApiStats:
        """Handle SaslHandshake.

        Raises:
            ProtocolError: The request is malformed.
        """
        if header.api_version not in (0, 1):
            raise ProtocolError(f"SaslHandshake is not served in version {header.api_version}")
        self._mechanism = kafka.decode_request(frame, header).mechanism
        response = choose(self, self._mechanism)
        self.speaks_tokens = header.api_version == 0 and not response.error_code
        reply = kafka.encode_response(response, header.api_version, header.correlation_id)
        self._order.append(_Ready(reply))
        return self._pipeline.stats_of("kafka_sasl_handshake")

    def _translate(
        self, frame: bytes, header: kafka.RequestHeader, rest: deque[bytes]
    ) -> ApiStats | None:
        """Translate a request into a native request, and pass it to the pipeline.

        A large request is put back into ``rest`` until it is decoded; the result is then None.

        Raises:
            ProtocolError: The request is malformed, or its API version is not supported.
        """
        key, version, began_s = header.api_key, header.api_version, perf_counter()
        served = SERVED.get(key)
        if served is None or not served.version_min <= version <= served.version_max:
            raise ProtocolError(f"API {key} of Kafka is not served in version {version}")
        assert served.translation is not None, "produce requests are served by `_produce`"
        if header is TOKEN_HEADER:
            request: Any = SaslAuthenticateRequest(bytes(frame))
        elif self._decoding is not None:
            decoding, self._decoding = self._decoding, None
            request = decoding.result()
        else:
            entries_max = self._entries_max // 2 if served.is_costly else self._entries_max
            decode = partial(kafka.decode_request, frame, header, entries_max=entries_max)
            if len(frame) > _DECODED_BYTES_MAX and self.ready and frame[:4] not in _FETCH_HEADS:
                rest.appendleft(frame)
                self._decode_in_thread(served.translation.api, decode)
                return None
            request = decode()
        is_renamed = may_name_it(frame)
        request = with_names(self._node, key, version, renamed(request) if is_renamed else request)
        refused: Refused | RefusedError | None = None
        if self._pipeline.has_rules:
            authorize = partial(
                self._pipeline.authorise_one,
                self,
                served.translation.api,
                served.translation.operation,
            )
            try:
                request, refused = split(key, request, self._node, authorize)
            except RefusedError as error:
                refused = error
        translation = served.translation(request, version, self._node)
        translation.caller = self.principal
        if isinstance(translation, SaslAuthenticate):
            translation.use_mechanism(self._mechanism)
        make = TokenCall if header is TOKEN_HEADER else KafkaCall
        call = make(self, header, translation, len(frame))
        call.is_renamed = is_renamed
        self._order.append(call)
        stats = self._pipeline.stats_of(served.name)
        try:
            if isinstance(refused, RefusedError):
                raise refused
            refuse_repeated_parts(key, request)
            if refused is not None:
                call.refusals = self._refusals(served, refused, version)
            if isinstance(translation, GroupRequest):
                self._pipeline.admit(call, translation.native)
                translation.groups, translation.pipeline = self._groups, self._pipeline
                found = translation.serve(call)
                self._pipeline.count_time(self, began_s)
                if type(found) is CoroutineType:
                    self._pipeline.find(call, found)
                elif found is not None and not call.defer(found):
                    call.frame = call.answered(found)
            else:
                self._pipeline.count_time(self, began_s)
                call.frame = self._pipeline.pass_on(call, translation.native, translation.named)
        except Exception as error:  # noqa: BLE001 - one bad request must not affect others
            self._refuse(call, error, stats)
        return stats

    def _decode_in_thread(self, api: ApiKey, decode: Callable[[], Any]) -> None:
        """Decode a large request in a thread; the connection's later requests wait meanwhile."""
        took_s = 0.0

        def timed() -> Any:
            nonlocal took_s
            began_s = thread_time()
            request = decode()
            took_s = thread_time() - began_s
            return request

        def resume(decoding: asyncio.Task[Any]) -> None:
            self.pending -= 1
            server.task_ended(self)
            if decoding.cancelled():
                return
            try:
                decoding.result()
                self._pipeline.count_time(self, perf_counter() - took_s)
                self.release_requests()
            except ProtocolError as error:
                server.garbage(self, error)
            except Exception as error:  # noqa: BLE001 - as after a read, only this client suffers
                server.unexpected(api, error)
                self.abort()

        server = self._node.server
        self.pending += 1
        self.hold_requests()
        server.task_began(self)
        self._decoding = server.loop.create_task(in_thread(timed))
        self._decoding.add_done_callback(resume)

    def _refuse(self, call: OrderedCall, error: Exception, stats: ApiStats) -> None:
        """Answer a request that has failed as a whole."""
        stats.errors += 1
        if isinstance(error, RefusedError):
            call.frame = call.refusal(error.code, error.detail)
        elif isinstance(error, ProtocolError):
            call.frame = call.refusal(error.code, str(error))
        else:
            self.server.unexpected(call.api, error)
            call.frame = call.refusal(ErrorCode.INTERNAL, ErrorCode.INTERNAL.advice)

    def _refusals(self, served: Served, refused: Refused, version: int) -> Callable[[Any], Any]:
        """Return a function that merges the errors of the refused parts into the response."""
        assert served.translation is not None
        translation = served.translation(refused.request, version, self._node)
        found = translation.refused(ErrorCode(refused.error.code), refused.error.detail)
        refusals = translation.to_response(found, 0)
        return lambda response: refused.merge(response, refusals)


class _Ready:
    """A response that was available immediately."""

    __slots__ = ("frame",)

    def __init__(self, frame: bytes) -> None:
        self.frame: bytes | None = frame
