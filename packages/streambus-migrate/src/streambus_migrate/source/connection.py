"""One connection to a Kafka broker: frames, versions, login.

A frame is received into its own buffer, without copying, because most frames contain megabytes of
records.

A request times out on silence: not while bytes flow, nor while the broker throttles this client.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import deque
from typing import TYPE_CHECKING, Any

from streambus_migrate.errors import SourceLoginError, SourceLostError, SourceTooOldError
from streambus_migrate.source.api_versions import VERSIONS_MAX
from streambus_protocol import SilenceTimer, Transfer, kafka, unacknowledged_bytes
from streambus_protocol.kafka.messages.api_versions import ApiVersionsRequest
from streambus_protocol.kafka.messages.sasl_authenticate import SaslAuthenticateRequest
from streambus_protocol.kafka.messages.sasl_handshake import SaslHandshakeRequest
from streambus_protocol.sasl import SaslError, ScramClient

if TYPE_CHECKING:
    from streambus_migrate.source.access import SecurityConfig

CLIENT_ID = "streambus-migrate"
FRAME_BYTES_MAX = 1 << 30
"""The maximum response size. A longer frame is taken to mean that the peer is not Kafka."""
_RESPONSE_TIMEOUT_S = 60.0
_CONNECT_TIMEOUT_S = 15.0
_LARGE_FRAME_BYTES = 64 * 1024
_TLS_ALERT = b"\x15\x03"
_APIS = {api.request: api for api in kafka.APIS.values()}


class _FrameProtocol(asyncio.BufferedProtocol):
    """Receives whole frames, and gives each to the oldest pending request."""

    def __init__(self) -> None:
        self.waiting: deque[asyncio.Future[bytearray]] = deque()
        self.lost: str | None = None
        self.reads = 0
        self._buffer = bytearray(4)
        self._filled = 0
        self._is_length = True

    @property
    def is_within_large_frame(self) -> bool:
        """Whether a part of a large frame has arrived."""
        return len(self._buffer) >= _LARGE_FRAME_BYTES

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for the next bytes."""
        del sizehint
        return memoryview(self._buffer)[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        """Process received bytes."""
        self.reads += 1
        self._filled += nbytes
        if self._filled < len(self._buffer):
            return
        frame, self._filled = self._buffer, 0
        if self._is_length:
            if frame.startswith(_TLS_ALERT):
                self._fail_pending("it speaks TLS: set security.protocol in --source-config")
                return
            length = int.from_bytes(frame, "big")
            if not 4 <= length <= FRAME_BYTES_MAX:
                self._fail_pending(
                    f"it sent a frame of {length} bytes: it does not speak Kafka's protocol"
                )
                return
            self._buffer, self._is_length = bytearray(length), False
            return
        self._buffer, self._is_length = bytearray(4), True
        if self.waiting:
            future = self.waiting.popleft()
            if not future.done():
                future.set_result(frame)

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all waiting requests."""
        self._fail_pending(str(exc) if exc else "the broker has closed the connection")

    def _fail_pending(self, reason: str) -> None:
        self.lost = self.lost or reason
        waiting, self.waiting = self.waiting, deque()
        for future in waiting:
            if not future.done():
                future.set_exception(ConnectionResetError(self.lost))


class KafkaConnection:
    """An open connection to one Kafka broker; create it with `connect`.

    Attributes:
        address: The broker's ``host:port``.
    """

    def __init__(self, address: str, transport: asyncio.Transport, frames: _FrameProtocol) -> None:
        self.address = address
        self._transport = transport
        self._frames = frames
        self._versions: dict[int, int] = {}
        self._correlation_id = self._written_bytes = 0
        self._throttled_until_s = 0.0

    @classmethod
    async def connect(cls, host: str, port: int, access: SecurityConfig) -> KafkaConnection:
        """Connect, negotiate API versions, and authenticate if SASL is configured.

        Raises:
            SourceLostError: No Kafka broker responds there.
            SourceLoginError: The broker refuses the login.
        """
        address = f"{host}:{port}"
        tls = access.ssl_context()
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                transport, frames = await asyncio.get_running_loop().create_connection(
                    _FrameProtocol, host, port, ssl=tls
                )
        except (OSError, UnicodeError) as error:
            raise SourceLostError(address, str(error) or "no response") from error
        connection = cls(address, transport, frames)
        try:
            await connection._negotiate_versions()
            if access.mechanism:
                await connection._log_in(access)
        except BaseException:
            connection.close()
            raise
        return connection

    @property
    def is_open(self) -> bool:
        """Whether another request may be sent."""
        return self._frames.lost is None and not self._transport.is_closing()

    @property
    def throttle_s(self) -> float:
        """How much longer the broker has asked this client to wait (KIP-219)."""
        return max(0.0, self._throttled_until_s - time.monotonic())

    @property
    def is_delayed(self) -> bool:
        """Whether the broker throttles this connection, or is sending a large response."""
        return self.is_open and (self.throttle_s > 0 or self._frames.is_within_large_frame)

    def close(self) -> None:
        """Close the connection; pending requests fail."""
        self._transport.abort()

    def version_of(self, request_type: type[Any]) -> int:
        """Return the newest API version that this client and the broker support; -1 for none."""
        return self._versions.get(_APIS[request_type].key, -1)

    async def request(
        self,
        request: tuple[Any, ...],
        timeout_s: float = _RESPONSE_TIMEOUT_S,
        *,
        version_max: int | None = None,
    ) -> Any:
        """Send a request in the newest common version up to ``version_max``; return its response.

        Raises:
            SourceLostError: The connection ended, or was silent for ``timeout_s``.
            SourceTooOldError: The broker does not support this API.
        """
        api = _APIS[type(request)]
        version = self.version_of(type(request))
        if version < 0:
            raise SourceTooOldError(self.address, api.name)
        if version_max is not None:
            version = min(version, version_max)
        return await self._exchange(request, version, timeout_s)

    async def _exchange(self, request: tuple[Any, ...], version: int, timeout_s: float) -> Any:
        if not self.is_open:
            raise SourceLostError(self.address, self._frames.lost or "the connection is closed")
        self._correlation_id += 1
        future: asyncio.Future[bytearray] = asyncio.get_running_loop().create_future()
        self._frames.waiting.append(future)
        encoded = kafka.encode_request(request, version, self._correlation_id, CLIENT_ID)
        self._written_bytes += len(encoded)
        self._transport.write(encoded)
        try:
            frame = await self._receive(future, timeout_s)
        except (ConnectionError, TimeoutError) as error:
            self.close()  # a late response would be matched to the next request
            reason = str(error) or f"no response within {timeout_s:g} s"
            raise SourceLostError(self.address, reason) from error
        except asyncio.CancelledError:
            self.close()
            raise
        response = kafka.decode_response(
            _APIS[type(request)].response, memoryview(frame).toreadonly(), version
        ).message
        if (throttle_ms := getattr(response, "throttle_time_ms", 0)) > 0:
            self._throttled_until_s = time.monotonic() + throttle_ms / 1000
        return response

    async def _receive(self, future: asyncio.Future[bytearray], timeout_s: float) -> bytearray:
        """Wait for a response; raise TimeoutError after ``timeout_s`` of unexplained silence."""
        silence = SilenceTimer(timeout_s, time.monotonic(), self._frames.reads)
        try:
            while not (await asyncio.wait((future,), timeout=silence.check_at - time.monotonic()))[
                0
            ]:
                if self.throttle_s:
                    silence = SilenceTimer(timeout_s, self._throttled_until_s, self._frames.reads)
                elif silence.has_expired(time.monotonic(), self._transfer()):
                    raise TimeoutError
            return future.result()
        finally:
            future.cancel()

    def _transfer(self) -> Transfer:
        if not self.is_open:
            return Transfer(self._frames.reads)
        queued_bytes = unacknowledged_bytes(self._transport.get_extra_info("socket"))
        queued_bytes += self._transport.get_write_buffer_size()
        return Transfer(self._frames.reads, self._written_bytes, queued_bytes)

    async def _negotiate_versions(self) -> None:
        """Find the newest version of each API that both this client and the broker support."""
        for version in (3, 0):  # brokers before 2.4 know only the old layout
            response = await self._exchange(
                ApiVersionsRequest("streambus", "0.1"), version, _CONNECT_TIMEOUT_S
            )
            if response.error_code == kafka.KafkaErrorCode.NONE:
                break
        for remote in response.api_keys:
            if remote.api_key in VERSIONS_MAX:
                local = kafka.APIS[remote.api_key]
                newest = min(remote.max_version, VERSIONS_MAX[remote.api_key])
                if newest >= max(remote.min_version, local.version_min):
                    self._versions[remote.api_key] = newest

    async def _log_in(self, access: SecurityConfig) -> None:
        response = await self.request(SaslHandshakeRequest(access.mechanism))
        if response.error_code:
            offered = ", ".join(response.mechanisms)
            problem = f"it offers the SASL mechanisms {offered}, and not {access.mechanism}"
            if not offered:
                problem = "this listener does not use SASL: check the port and security.protocol"
            raise SourceLoginError(self.address, problem)
        if access.mechanism == "PLAIN":
            await self._authenticate(f"\0{access.user}\0{access.password}".encode())
            return
        client = ScramClient(
            access.mechanism, access.user, access.password, secrets.token_urlsafe(24)
        )
        try:
            challenge = await self._authenticate(client.first())
            client.check(await self._authenticate(client.final(challenge)))
        except SaslError as error:
            raise SourceLoginError(self.address, str(error)) from error

    async def _authenticate(self, message: bytes) -> bytes:
        response = await self.request(SaslAuthenticateRequest(message))
        if response.error_code:
            raise SourceLoginError(self.address, response.error_message or "authentication failed")
        return bytes(response.auth_bytes)
