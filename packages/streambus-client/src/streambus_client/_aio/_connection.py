"""One connection to one broker, with a task that reads it.

Rules:
    1. The connection's own task reads the answers, so cancelling a waiting caller does no harm.
       Cancelling a caller during its write closes the connection.
    2. Requests may overlap; each waits for its own answer.
    3. Only what anyio's TCP streams offer is used, so that a simulated loop can carry it.
"""

from __future__ import annotations

import ipaddress
import math
import socket
from typing import TYPE_CHECKING, Any

import anyio
from anyio.abc import SocketAttribute

from streambus_client._network.connection import (
    CLOSED_AT_ONCE,
    LOGIN_S,
    TLS_CLOSED_AT_ONCE,
    ConnectionCore,
    Response,
)
from streambus_client._network.operations import OVERDUE_S, Looks
from streambus_client._network.sockets import NO_TLS, prepare, refusal_in
from streambus_client._network.sockets import reason_of as reason_of_socket
from streambus_client.errors import (
    ClientError,
    ConnectionLostError,
    RequestTimedOutError,
)

if TYPE_CHECKING:
    import ssl
    from collections.abc import Awaitable, Callable

    from anyio.abc import ByteStream

    from streambus_client._addresses import Address
    from streambus_client._network.operations import Session
    from streambus_client._security import Security

RECEIVE_BYTES = 256 * 1024
_LOST = (OSError, anyio.EndOfStream, anyio.BrokenResourceError, anyio.ClosedResourceError)


class Reply:
    """The answer to one request: not there, there, or never to come."""

    __slots__ = ("_event", "answer", "error", "on_done")

    def __init__(self, on_done: Callable[[], None] | None) -> None:
        self.answer: Response | None = None
        self.error: ClientError | None = None
        self.on_done = on_done
        self._event: anyio.Event | None = None

    @property
    def done(self) -> bool:
        """Whether it has ended."""
        return self.answer is not None or self.error is not None

    def end(self, response: Response | None, error: ClientError | None) -> None:
        """End the connection, once, and fail the waiting calls."""
        self.answer, self.error = response, error
        if self._event is not None:
            self._event.set()
        if self.on_done is not None:
            self.on_done()

    async def wait(self) -> None:
        """Wait for the end."""
        if not self.done:
            self._event = anyio.Event()
            await self._event.wait()

    def message(self) -> Any:
        """The message, or raise why there is none. Only after the end."""
        if self.error is not None:
            raise self.error
        assert self.answer is not None
        if self.answer.error is not None:
            raise self.answer.error
        return self.answer.message


class AsyncConnection:
    """A connection, after ``open``.

    Args:
        address: the broker's address.
        session: the client's session.
    """

    def __init__(self, address: Address, session: Session) -> None:
        self.address = address
        self.name = str(address)
        self.core = ConnectionCore(self.name, session.options.client_id, session.cluster.cluster_id)
        self.closed = False
        self.session_s = math.inf  # after which the client logs in again
        self._session = session
        self._replies: dict[int, Reply] = {}
        self._send_lock = anyio.Lock(fast_acquire=True)  # writing yields anyway
        self._stream: ByteStream | None = None

    async def open(self, timeout_s: float) -> None:
        """Connect and shake hands, within ``timeout_s``; afterwards ``read`` has to run.

        Raises:
            ConnectionLostError: it could not be opened, or not in time.
            ProtocolViolationError: the other side is no broker.
        """
        reason, refused = "connecting took too long", ""
        endpoint: Any = None
        endpoints = self._session.endpoints
        try:
            with anyio.fail_after(timeout_s) as limit:
                endpoint = await self._connect(anyio.current_time() + timeout_s)
                assert self._stream is not None
                raw = self._stream.extra(SocketAttribute.raw_socket, None)  # noqa: S610 - not Django's
                if isinstance(raw, socket.socket):
                    prepare(raw)
                await self._stream.send(self.core.handshake())
                while self.core.broker is None:
                    self.core.receive(await self._stream.receive(RECEIVE_BYTES))
                if self._session.options.login is not None:
                    limit.deadline = max(limit.deadline, anyio.current_time() + LOGIN_S)
                    await self._log_in(self._session.options.login, self._ask_first)
                endpoints.answered(endpoint)
                return
        except TimeoutError:
            pass
        except _LOST as error:
            closed = CLOSED_AT_ONCE if self._session.options.tls is None else TLS_CLOSED_AT_ONCE
            refused = refusal_in(error)
            reason = refused or (reason_of(error) if endpoint is None else closed)
        except BaseException:
            await self.close("opening was interrupted")
            raise
        if endpoint is not None:
            endpoints.silent(endpoint)
        await self.close(reason)
        raise ConnectionLostError(self.name, reason, is_refused=bool(refused))

    async def _log_in(
        self, login: Security, ask: Callable[[tuple[Any, ...]], Awaitable[Response]]
    ) -> None:
        """Prove who the client is.

        Args:
            login: Name and password.
            ask: Carries a request out.
        """
        from anyio.streams.tls import TLSAttribute

        from streambus_client._network.login import LoginSteps

        assert self._stream is not None
        certificate = self._stream.extra(TLSAttribute.peer_certificate_binary)  # noqa: S610 - not Django's
        steps = LoginSteps(self.core, login, certificate or b"")
        message = await anyio.to_thread.run_sync(steps.begin)
        while message is not None:
            response = await ask(message)
            message = await anyio.to_thread.run_sync(steps.answered, response)
        self.session_s = steps.lasts_s

    async def _ask_first(self, message: tuple[Any, ...]) -> Response:
        """Ask before `read` runs."""
        assert self._stream is not None
        _, frame = self.core.request(message)
        await self._stream.send(frame)
        responses: list[Response] = []
        while not responses:
            responses = self.core.receive(await self._stream.receive(RECEIVE_BYTES))
        return responses[0]

    async def _ask_meanwhile(self, message: tuple[Any, ...]) -> Response:
        """Ask among other requests."""
        reply = await self.begin(message)
        await reply.wait()
        if reply.answer is None:
            raise reply.error or ConnectionLostError(self.name, "it was closed")
        return reply.answer

    async def keep_session(self) -> None:
        """Log in again, each time before the session ends."""
        login = self._session.options.login
        while login is not None and not self.closed and self.session_s < math.inf:
            await anyio.sleep(self.session_s)
            if not self.closed:
                try:
                    await self._log_in(login, self._ask_meanwhile)
                except ClientError as error:  # the next connection tells the program
                    await self.close(str(error))

    async def _connect(self, deadline: float) -> Any:
        """Connect to the first address of the name that accepts; gives the address."""
        host, port = self.address
        found: list[tuple[Any, ...]] = [(None, None, None, None, (host, port))]
        if not _is_literal(host):
            resolved = await anyio.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            found = self._session.endpoints.ordered(resolved)
        for left, (*_, endpoint) in zip(range(len(found), 0, -1), found, strict=True):
            share_s = max((deadline - anyio.current_time()) / left, 0.001)
            try:
                with anyio.fail_after(share_s):
                    self._stream = await anyio.connect_tcp(endpoint[0], endpoint[1])
                    if (tls := self._session.options.tls) is not None:
                        self._stream = await _encrypt(self._stream, tls.context(), host)
            except (OSError, TimeoutError):
                self._session.endpoints.silent(endpoint)
                if left == 1:
                    raise
            else:
                return endpoint
        raise OSError("the name has no address")

    async def begin(
        self,
        message: tuple[Any, ...],
        *,
        answered: bool = True,
        on_done: Callable[[], None] | None = None,
    ) -> Reply:
        """Send a request; its answer comes into the reply.

        Raises:
            ConnectionLostError: it could not be written.
        """
        reply = Reply(on_done)
        correlation_id, frame = self.core.request(message, answered=answered)
        if answered:
            self._replies[correlation_id] = reply
        try:
            async with self._send_lock:
                if self.closed or self._stream is None:  # also while the lock was waited for
                    raise anyio.ClosedResourceError
                await self._stream.send(frame)
        except _LOST as error:
            self._replies.pop(correlation_id, None)
            await self.close(reason_of(error))
            raise ConnectionLostError(self.name, reason_of(error)) from error
        except BaseException:
            self._replies.pop(correlation_id, None)
            await self.close("a request was interrupted while it was written")
            raise
        return reply

    async def call(
        self,
        message: tuple[Any, ...],
        timeout_s: float,
        *,
        answered: bool = True,
        gives_up: Callable[[], Awaitable[bool]] | None = None,
        overdue_s: float = OVERDUE_S,
    ) -> Any:
        """Send a request and wait for its answer; None without ``answered``.

        The answer is overdue after ``overdue_s``. From then on, ``gives_up`` is called
        periodically, and True ends the wait.

        Raises:
            ConnectionLostError: before or while waiting.
            RequestTimedOutError: no answer in time; the connection is closed.
            ClientError: the broker refused the request as a whole.
        """
        with anyio.move_on_after(timeout_s):
            reply = await self.begin(message, answered=answered)
            if not answered:
                return None
            await self._watch(reply, gives_up, overdue_s)
            return reply.message()
        await self.close("a request was not answered in time")
        raise RequestTimedOutError(f"{self.name} did not answer within {timeout_s:.3g} s")

    async def _watch(
        self, reply: Reply, gives_up: Callable[[], Awaitable[bool]] | None, overdue_s: float
    ) -> None:
        """Wait until an answer has come, or close the connection where it is given up."""
        waits, what = self._session.waits, f"an answer of {self.name}"
        looks = Looks(anyio.current_time() + overdue_s)
        try:
            while not reply.done:
                with anyio.CancelScope(deadline=looks.at):
                    await reply.wait()
                if not reply.done:
                    waits.note(what, "it is overdue")
                    if gives_up is not None and await gives_up() and not reply.done:
                        await self.close("it does not answer, and others lead")
                    looks.done(anyio.current_time())
        finally:
            waits.over(what)

    async def close(self, reason: str) -> None:
        """Close the connection (idempotent); waiting callers get ``ConnectionLostError``."""
        self.closed = True
        replies, self._replies = self._replies, {}
        for reply in replies.values():
            reply.end(None, ConnectionLostError(self.name, reason))
        stream, self._stream = self._stream, None
        if stream is not None:
            await anyio.aclose_forcefully(stream)

    async def read(self) -> None:
        """Take in answers until the connection ends."""
        stream = self._stream
        try:
            while stream is not None and not self.closed:
                data = await stream.receive(RECEIVE_BYTES)
                if self._session.circuits.troubled:
                    self._session.circuits.answered(self.address)
                for response in self.core.receive(data):
                    reply = self._replies.pop(response.correlation_id, None)
                    if reply is not None:
                        reply.end(response, None)
        except _LOST as error:
            await self.close(reason_of(error))
        except ClientError as error:
            for reply in self._replies.values():
                reply.end(None, error)
            self._replies.clear()
            await self.close(str(error))
        finally:
            if not self.closed:  # the event loop ends, and nobody has closed the client
                with anyio.CancelScope(shield=True):
                    await self.close("its event loop has ended")


def reason_of(error: BaseException) -> str:
    """Why a stream ended, for a message."""
    if isinstance(error, anyio.EndOfStream):
        return "the broker closed it"
    error = error.__cause__ or error  # the cause has more detail than anyio's error
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if isinstance(error, OSError):
        return reason_of_socket(error)
    return str(error) or type(error).__name__


async def _encrypt(stream: ByteStream, context: ssl.SSLContext, host: str) -> ByteStream:
    """Upgrade the connection to TLS.

    Raises:
        OSError: The handshake failed.
    """
    from anyio.streams.tls import TLSStream  # ssl takes its time

    try:
        return await TLSStream.wrap(
            stream, hostname=host, ssl_context=context, standard_compatible=False
        )
    except (anyio.EndOfStream, anyio.BrokenResourceError) as error:
        raise ConnectionError(NO_TLS) from error


def _is_literal(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
