"""One blocking socket to one broker.

Rules:
    1. The socket stays in blocking mode; timeouts are the kernel's (``SO_RCVTIMEO``), so that a
       request costs one ``send`` and one ``recv`` and nothing else. Except on Linux, the
       socket uses Python's timeouts, where sending and receiving share one value.
    2. One thread at a time uses a connection: the thread borrows the connection from ``_pool``.
    3. Any interruption of a request, including Ctrl-C, closes the connection: its response could
       otherwise be mistaken for that of a later request. The next request opens a new connection.
"""

from __future__ import annotations

import contextlib
import math
import selectors
import socket
import struct
import time
from typing import TYPE_CHECKING, Any, NoReturn

from streambus_client._blocking._spin import BusyPoll, may_spin
from streambus_client._blocking._time_limit import limited_s
from streambus_client._network.connection import (
    CLOSED_IN_HANDSHAKE,
    TLS_CLOSED_IN_HANDSHAKE,
    ConnectionCore,
    Response,
)
from streambus_client._network.operations import OVERDUE_S, ResponseWait
from streambus_client._network.sockets import (
    configure_socket,
    dont_wait_flag,
    find_certificate_error,
    reason_of,
    self_closing_socket,
)
from streambus_client.errors import (
    ConnectionLostError,
    ProtocolViolationError,
    RecordTooLargeError,
    RequestTimedOutError,
)
from streambus_client.runtime.clocks import monotonic
from streambus_client.runtime.system import wait_in_steps
from streambus_protocol import LOGIN_TIMEOUT_S, Transfer, unacknowledged_bytes

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable

    from streambus_client._addresses import Address
    from streambus_client._network.endpoints import Endpoints
    from streambus_client._options import ClientOptions
    from streambus_client._security import Security

RECEIVE_BYTES_MIN = 16 * 1024
RECEIVE_BYTES_MAX = 1024 * 1024
"""The read size starts small to limit allocation, and grows for large responses."""
IDLE_S = 0.5
"""A connection that has been idle for this long is checked before reuse.

No broker has a shorter idle timeout.
"""
_SHORT_RESPONSE_BYTES = 4096
_WRITE_RETRY_S = 0.001
_TIMEVAL = struct.Struct("ll")


class BlockingConnection:
    """A connection to one broker; call ``open`` before use.

    Args:
        address: the broker's address.
        options: the client's options.
        cluster_id: the cluster id that the broker must report; None accepts any cluster.
    """

    socket: socket.socket

    def __init__(self, address: Address, options: ClientOptions, cluster_id: str | None) -> None:
        self.address = address
        self.name = str(address)
        self.core = ConnectionCore(self.name, options.client_id, cluster_id)
        self.closed = False
        self.reauthenticate_at = math.inf  # when the client must reauthenticate on a new connection
        self.idle_since = math.inf  # when the connection was returned to the pool
        self._options = options
        self._timeout_s: float | None = None
        self._receive_bytes = RECEIVE_BYTES_MIN
        self._dont_wait = dont_wait_flag()
        self._spin = BusyPoll() if may_spin() else None
        self._encrypt: Callable[[bytes], bytes] | None = None
        self._queued: bytes | memoryview = b""
        self._starts_by = 0.0  # until when the broker may start the change that was confirmed
        self._written_bytes = 0  # by `send_queued`; other writes end before a wait begins

    def transfer(self) -> Transfer:
        """The connection's progress, for a timeout."""
        unsent = len(self._queued)
        queued_bytes = unsent + unacknowledged_bytes(self.socket)
        return Transfer(self.core.reads, self._written_bytes + unsent, queued_bytes)

    def open(
        self, timeout_s: float, endpoints: Endpoints, login_timeout_s: float = LOGIN_TIMEOUT_S
    ) -> None:
        """Connect and complete the handshake within ``timeout_s``.

        Args:
            timeout_s: the time limit, in seconds.
            endpoints: tracks which of the host name's resolved addresses are unresponsive.
            login_timeout_s: the login gets this long, if less is left of ``timeout_s``.

        Raises:
            ConnectionLostError: the connection could not be opened, or another thread closed it.
            RequestTimedOutError: the handshake timed out.
            ProtocolViolationError: the peer is not a StreamBus broker.
        """
        deadline = monotonic() + timeout_s
        endpoint: Any = None
        try:
            endpoint = self._connect(deadline, endpoints)
            if self._dont_wait:
                self.socket.settimeout(None)
                self.socket.setsockopt(
                    socket.SOL_SOCKET, socket.SO_SNDTIMEO, _timeval(self._options.request_timeout_s)
                )
            configure_socket(self.socket)
            self.send_bytes(self.core.handshake())
            self._receive_until(1, deadline)
            if self._options.login is not None:
                left_s = max(deadline - monotonic(), limited_s(login_timeout_s))
                self._log_in(self._options.login, left_s)
        except BaseException as error:
            if self.closed and endpoint is not None and isinstance(error, TimeoutError):
                raise  # a signal handler's, which `_fail` has re-raised
            closed_locally = self.closed and endpoint is None
            self.close()
            if endpoint is not None:
                endpoints.mark_unresponsive(endpoint)
            if closed_locally:
                raise ConnectionLostError(self.name, "the client was closed") from error
            refused = find_certificate_error(error)
            if refused:
                raise ConnectionLostError(self.name, refused, is_refused=True) from error
            if isinstance(error, ConnectionLostError) and self.core.broker is None:
                closed = (
                    CLOSED_IN_HANDSHAKE if self._options.tls is None else TLS_CLOSED_IN_HANDSHAKE
                )
                raise ConnectionLostError(self.name, closed) from error
            if isinstance(error, OSError):
                raise ConnectionLostError(self.name, reason_of(error)) from error
            raise
        endpoints.mark_responsive(endpoint)

    def _connect(self, deadline: float, endpoints: Endpoints) -> Any:
        """Connect to the first resolved address that accepts, and return that address."""
        found = endpoints.ordered(socket.getaddrinfo(*self.address, type=socket.SOCK_STREAM))
        for left, (family, kind, protocol, _, endpoint) in zip(
            range(len(found), 0, -1), found, strict=True
        ):
            try:
                self.socket = self_closing_socket(family, kind, protocol)  # IPv6 may be missing
                self.socket.settimeout(max((deadline - monotonic()) / left, 0.001))
                if self.closed:
                    raise ConnectionAbortedError
                self.socket.connect(endpoint)
                if self._options.tls is not None:
                    self._start_tls(self._options.tls.context(), deadline)
            except OSError:
                self._close_socket()
                endpoints.mark_unresponsive(endpoint)
                if left == 1 or self.closed:
                    raise
            else:
                return endpoint
        raise OSError("the host name resolves to no address")

    def _start_tls(self, context: ssl.SSLContext, deadline: float) -> None:
        """Upgrade the connection to TLS."""
        from streambus_client._blocking._tls import tls_socket  # ssl is slow to import

        self.socket = secured = tls_socket(self.socket, context, self.address.host)
        self._encrypt = secured.encrypt
        secured.tls_handshake(deadline)

    def _log_in(self, login: Security, timeout_s: float) -> None:
        """Authenticate the client. The timeout begins once it has read its credentials."""
        from streambus_client._blocking._tls import TlsSocket
        from streambus_client._network.login import SaslAuthenticator

        assert isinstance(self.socket, TlsSocket)
        steps = SaslAuthenticator(self.core, login, self.socket.broker_certificate())
        message = steps.begin()
        deadline = monotonic() + timeout_s
        while message is not None:
            correlation_id, frame = self.core.request(message)
            self.send_bytes(frame)
            message = steps.on_response(self._receive_until(correlation_id, deadline))
        self.reauthenticate_at = monotonic() + steps.reauth_after_s

    def is_usable(self) -> bool:
        """Whether an idle connection is still open; it is closed if it or its login has ended.

        Idle connections are not read, so a disconnect goes undetected. A request on such a
        connection has an unknown outcome, and with ``acks=0`` it is lost unnoticed.
        """
        if (now := monotonic()) >= self.reauthenticate_at:
            self.close()
        elif now - self.idle_since > IDLE_S and not self.closed:
            with contextlib.suppress(ConnectionLostError):
                if self.receive_bytes(0.0) is not None:  # no request is waiting for a response
                    self.close()
        return not self.closed

    def send_request(self, message: tuple[Any, ...], *, answered: bool = True) -> int:
        """Send a request without waiting; call ``finish`` if a response is expected.

        Raises:
            ConnectionLostError: the write failed; the connection is closed.
        """
        try:
            correlation_id, frame = self.core.request(message, answered=answered)
            self.send_bytes(frame)
        except BaseException:
            self.close()
            raise
        return correlation_id

    def queue_request(self, message: tuple[Any, ...], *, answered: bool) -> int:
        """Encode a request for `send_queued`, and return its correlation id."""
        try:
            correlation_id, frame = self.core.request(message, answered=answered)
            self._queued = frame if self._encrypt is None else self._encrypt(frame)
        except RecordTooLargeError:
            if not self.core.in_flight_count:  # earlier requests still get their responses
                self.close()
            raise
        except OSError as error:
            self._fail(error)
        except BaseException:
            self.close()
            raise
        return correlation_id

    def send_queued(self, *, blocking: bool) -> bool:
        """Write the rest of the queued request; return whether all of it is written.

        Raises:
            ConnectionLostError: the write failed; the connection is closed.
        """
        try:
            if not self._dont_wait:
                self._set_timeout(self._options.request_timeout_s if blocking else 0.0)
            while queued := self._queued:
                sent = self.socket.send(queued, 0 if blocking else self._dont_wait)
                self._written_bytes += sent
                self._queued = memoryview(queued)[sent:] if sent < len(queued) else b""
        except OSError as error:
            if blocking or not isinstance(error, BlockingIOError):
                self._fail(error)
        except BaseException:
            self.close()
            raise
        return not self._queued

    def send_within_limit(self) -> None:
        """Like a blocking `send_queued`, for a call with a time limit."""
        deadline = monotonic() + limited_s(self._options.request_timeout_s)
        while not self.send_queued(blocking=False):
            if monotonic() >= deadline:
                self.close()
                raise ConnectionLostError(self.name, "it did not read the request in time")
            time.sleep(_WRITE_RETRY_S)

    def finish(
        self,
        correlation_id: int,
        timeout_s: float,
        gives_up: Callable[[], bool] | None = None,
        *,
        overdue_s: float = OVERDUE_S,
        total_s: float = math.inf,
    ) -> Response:
        """Write the rest of a request, and wait for its response or the broker's error.

        Args:
            correlation_id: the request's correlation id.
            timeout_s: the longest allowed silence, in seconds.
            gives_up: called periodically while the response is overdue; True ends the wait.
            overdue_s: seconds to wait before ``gives_up`` is first called.
            total_s: the time limit even for a transfer that makes progress, in seconds.

        Raises:
            ConnectionLostError: the connection was lost; the socket is now closed.
            RequestTimedOutError: no response in time; the connection is closed.
        """
        now = monotonic()
        wait = ResponseWait(now, self.core.reads, timeout_s, overdue_s, now + total_s)
        self._starts_by = 0.0
        try:
            return self._wait_for_response(correlation_id, wait, gives_up)
        except ConnectionLostError, RequestTimedOutError:
            self.close()
            if (left_s := min(self._starts_by, wait.deadline) - monotonic()) > 0:
                time.sleep(left_s)
            raise
        except BaseException:
            self.close()
            raise

    def exchange(self, frame: bytes, timeout_s: float) -> bytes | None:
        """Send a prepared request and return the first bytes of its response.

        Takes two system calls, plus a brief busy poll if an immediate response is likely.

        Returns:
            None on timeout; the response may still come.

        Raises:
            ConnectionLostError: the connection was lost; the socket is now closed.
        """
        try:
            if timeout_s != self._timeout_s:
                self._set_timeout(timeout_s)
            self.socket.sendall(frame)
        except OSError as error:
            self._fail(error)
        except BaseException:
            self.close()
            raise
        try:
            data = self._spin and self._spin.receive(self.socket, _SHORT_RESPONSE_BYTES)
            if data is None:
                data = self.socket.recv(_SHORT_RESPONSE_BYTES)
        except OSError as error:
            if self._is_timeout(error):
                return None
            self._fail(error)
        except BaseException:
            self.close()
            raise
        if not data:
            self.close()
            raise ConnectionLostError(self.name, "the broker closed it")
        return data

    def send_bytes(self, frame: bytes) -> None:
        """Write all of ``frame``.

        Raises:
            ConnectionLostError: the write failed; the connection is closed.
        """
        try:
            if not self._dont_wait:  # the timeout of the last receive may be as short as 0
                self._set_timeout(self._options.request_timeout_s)
            self.socket.sendall(frame)
        except OSError as error:
            self._fail(error)
        except BaseException:
            self.close()
            raise

    def receive_bytes(self, timeout_s: float) -> bytes | None:
        """Read the available bytes, waiting for the first; None on timeout.

        Raises:
            ConnectionLostError: the connection ended.
        """
        try:
            if timeout_s <= 0 and self._dont_wait:
                data = self.socket.recv(self._receive_bytes, self._dont_wait)
            else:
                if timeout_s != self._timeout_s:
                    self._set_timeout(timeout_s)
                data = self.socket.recv(self._receive_bytes)
        except OSError as error:
            if self._is_timeout(error):
                return None
            self._fail(error)
        if not data:
            self.close()
            raise ConnectionLostError(self.name, "the broker closed it")
        if len(data) == self._receive_bytes:
            self._receive_bytes = min(2 * self._receive_bytes, RECEIVE_BYTES_MAX)
        elif len(data) < RECEIVE_BYTES_MIN // 2:
            self._receive_bytes = RECEIVE_BYTES_MIN
        return data

    def receive(self, timeout_s: float) -> list[Response]:
        """Read once and return the completed responses; empty on timeout."""
        data = self.receive_bytes(timeout_s)
        if data is None:
            return []
        try:
            return self.core.receive(data)
        except BaseException:
            self.close()
            raise

    def decode_responses(self, data: bytes) -> list[Response]:
        """Decode bytes that were already read; return the completed responses."""
        try:
            return self.core.receive(data)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the socket. Idempotent."""
        self.closed = True
        self._close_socket()

    def _close_socket(self) -> None:
        with contextlib.suppress(OSError, AttributeError):  # the socket may not exist yet
            self.socket.close()

    def shutdown(self) -> None:
        """Close from another thread; a waiting thread gets ``ConnectionLostError``."""
        with contextlib.suppress(OSError, AttributeError):
            self.socket.shutdown(socket.SHUT_RDWR)
        self.close()

    def _is_timeout(self, error: OSError) -> bool:
        """Whether a read hit the socket's own timeout, enforced by the kernel or by Python."""
        if self.socket.gettimeout() is None:
            return isinstance(error, BlockingIOError)
        return isinstance(error, BlockingIOError | TimeoutError)

    def _fail(self, error: OSError) -> NoReturn:
        """Close the connection after an error; re-raise a signal handler's ``TimeoutError``."""
        self.close()
        is_plain_timeout = isinstance(error, TimeoutError) and error.errno is None
        if is_plain_timeout and self.socket.gettimeout() is None:  # not raised by the socket
            raise error
        raise ConnectionLostError(self.name, reason_of(error)) from error

    def _receive_until(self, correlation_id: int, deadline: float) -> Response:
        left_s = deadline - monotonic()
        return self.finish(correlation_id, left_s, total_s=left_s)

    def _wait_for_response(
        self, correlation_id: int, wait: ResponseWait, gives_up: Callable[[], bool] | None
    ) -> Response:
        """Write and receive until a response is complete, times out or is abandoned."""
        while True:
            # Round to milliseconds, so that most requests can reuse the socket's current timeout.
            wait_s = max(math.ceil((wait.check_at - monotonic()) * 1000), 0) / 1000
            if self._queued and not self.send_queued(blocking=False):
                self.wait_writable(wait_s)
            elif responses := self.receive(wait_s):
                return self._match_response(responses, correlation_id)
            now = monotonic()
            while self.core.to_confirm:
                request = self.core.to_confirm.pop(0)
                self._starts_by = now + request.period_s
                self.send_bytes(
                    request.response(is_awaited=request.correlation_id == correlation_id)
                )
            if now < wait.check_at:
                continue
            if wait.has_expired(now, self.transfer()):
                raise RequestTimedOutError(f"{self.name} did not respond in time")
            if now >= wait.leader_checks.at:
                if gives_up is not None and gives_up():
                    raise RequestTimedOutError(
                        f"{self.name} is unresponsive and no longer the leader"
                    )
                wait.on_leader_check(monotonic())

    def wait_writable(self, timeout_s: float, *, or_readable: bool = False) -> None:
        """Wait until `send_queued` can continue, or optionally until bytes have arrived."""
        events = selectors.EVENT_WRITE | (selectors.EVENT_READ if or_readable else 0)
        with getattr(selectors, "PollSelector", selectors.SelectSelector)() as selector:
            try:
                selector.register(self.socket, events)
            except ValueError:  # another thread has closed the socket; the next write fails
                return
            wait_in_steps(selector.select, timeout_s)

    def _match_response(self, responses: list[Response], correlation_id: int) -> Response:
        if len(responses) != 1 or responses[0].correlation_id != correlation_id:
            raise ProtocolViolationError(f"{self.name} sent more responses than requested")
        return responses[0]

    def _set_timeout(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        if not self._dont_wait:
            self.socket.settimeout(max(timeout_s, 0.0))
            return
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _timeval(timeout_s))


def _timeval(seconds: float) -> bytes:
    """Encode a kernel timeout; never 0, which would disable the timeout."""
    micros = max(int(seconds * 1_000_000), 1000)
    return _TIMEVAL.pack(micros // 1_000_000, micros % 1_000_000)
