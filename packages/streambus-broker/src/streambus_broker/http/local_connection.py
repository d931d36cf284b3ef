"""An in-process connection that sends native requests on behalf of an HTTP caller.

Pages and REST calls make the same requests as clients of the data port. The requests pass through
every stage of `requests.pipeline`, so the same permissions, quotas and audit log apply.
"""

from __future__ import annotations

import asyncio
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, TypeVar

from streambus_broker.errors import RefusedError
from streambus_broker.network.api_versions import VERSIONS_MAX
from streambus_broker.network.calls import PAUSE_MS_MAX, Call
from streambus_broker.network.connection import Connection
from streambus_broker.requests.meters import CHANGES
from streambus_broker.requests.pipeline import WRITER_PAUSE_MS_MAX
from streambus_protocol import (
    ApiKey,
    ErrorCode,
    FetchResponse,
    ProduceResponse,
    api_of,
    encode_message,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from streambus_broker.http.view import BrokerView
    from streambus_broker.network.refusals import Refusal
    from streambus_broker.security.principal import Principal

_ResponseT = TypeVar("_ResponseT", bound=tuple[Any, ...])


class _NullTransport(asyncio.Transport):
    """A transport that carries no data."""

    def is_closing(self) -> bool:
        """Return False: a local connection never closes."""
        return False

    def abort(self) -> None:
        """Do nothing: there is no socket to close."""


class _LocalCall(Call):
    """A request whose response stays in this process."""

    def __init__(self, connection: LocalConnection, request: tuple[Any, ...]) -> None:
        api = api_of(type(request)).key
        super().__init__(connection, api, VERSIONS_MAX[api], 0, b"", _encode_for_size)
        self.found: Any = None
        self._request = request
        self._size_bytes = 0
        self._ready: asyncio.Future[None] = connection.server.loop.create_future()

    @property
    def size_bytes(self) -> int:
        """The request's encoded size; computed only when it is needed."""
        self._size_bytes = self._size_bytes or len(encode_message(self._request, self.version))
        return self._size_bytes

    def finish(self, message: Any) -> bytes:
        """Store the response for the waiting caller."""
        if self.api is ApiKey.FETCH:  # these two handlers give a list of results
            message = FetchResponse(0, tuple(message))
        elif self.api is ApiKey.PRODUCE:
            message = ProduceResponse(0, tuple(message))
        self.found = message
        return b"" if self.meter is None else super().finish(message)

    def encode_error(self, code: int, detail: str) -> bytes:
        """Store the error for the waiting caller."""
        self.found = RefusedError(ErrorCode(code), detail)
        return b""

    def deliver(self, frame: bytes) -> None:
        """Wake the waiting caller."""
        del frame
        self.connection.pending -= 1
        if not self._ready.done():
            if isinstance(self.found, FetchResponse):
                size_bytes = sum(len(each.batches) for each in self.found.partitions)
                self.connection.account.charge(self, size_bytes)
            self._ready.set_result(None)

    async def wait(self) -> None:
        """Wait for a deferred response."""
        try:
            await self._ready
        finally:
            self.connection.account.charge(self, 0)

    async def throttle(self) -> None:
        """Delay the response by the throttle time that the data port would apply."""
        if self.throttle_ms:
            await asyncio.sleep(min(self.throttle_ms, self.pause_ms_max) / 1000)


def _encode_for_size(message: Any, call: Call) -> bytes:
    """Encode a response only to measure its size."""
    return encode_message(message, call.version)


class LocalConnection(Connection):
    """Sends an HTTP caller's requests through the pipeline.

    Args:
        broker: The local broker.
        caller: The authenticated caller; None if the broker does not authenticate.
        address: The caller's address.
    """

    __slots__ = ("_pipeline",)

    def __init__(self, broker: BrokerView, caller: Principal | None, address: str) -> None:
        super().__init__(broker.node.server)
        self._pipeline = broker.pipeline
        self.transport = _NullTransport()
        self.principal = caller
        self.address = address
        self.ready = True
        self.account.close()  # the HTTP request has the account

    def charge_built(self, size_bytes: int) -> None:
        """Do nothing: a local response is encoded only to measure it."""

    def record_refusal(self, refusal: Refusal) -> None:
        """Do nothing: the HTTP API reports its response, and the console shows the error."""

    def pause_for(self, pause_ms: int) -> None:
        """Do nothing: for local requests, `request` applies the throttle delay."""

    def guard_change(self, correlation_id: int) -> AbstractContextManager[None]:
        """Keep the HTTP request's guard, which covers all its local requests."""
        del correlation_id
        return nullcontext()

    def hold_requests(self) -> None:
        """Do nothing: local requests do not block each other."""

    def release_requests(self) -> None:
        """Do nothing: local requests are never put on hold."""

    async def request(self, request: tuple[Any, ...], response: type[_ResponseT]) -> _ResponseT:
        """Serve a request through the pipeline.

        Args:
            request: The message, as a client of the data port would send it.
            response: The type of its response.

        Raises:
            RefusedError: The caller may not do this, or the request was refused as a whole.
            ProtocolError: The request is malformed.
        """
        call = self._new_call(request)
        if self._pipeline.dispatch(call, request) is None:
            await call.wait()
        await call.throttle()
        if isinstance(call.found, RefusedError):
            raise call.found
        assert isinstance(call.found, response)
        return call.found

    def authorize(self, request: tuple[Any, ...]) -> None:
        """Check the access rules for a request that another broker will serve.

        Raises:
            RefusedError: The caller may not do this.
        """
        self._pipeline.authorize_request(_LocalCall(self, request), request)

    async def delegate(
        self, request: tuple[Any, ...], send: Callable[[], Awaitable[_ResponseT]]
    ) -> _ResponseT:
        """Forward a request with ``send``, applying this broker's access rules, quotas and audit.

        Raises:
            RefusedError: The caller is not authorized, or ``send`` raised this error.
        """
        call = self._new_call(request)
        self._pipeline.authorize_request(call, request)
        response: _ResponseT = await self._pipeline.execute_change(call, request, send)
        # The other broker sees this broker as the caller, and so hides nothing.
        response = self._pipeline.filter_response(call, request, response)
        if call.meter is not None:
            Call.finish(call, response)
            await call.throttle()
        return response

    async def charge_quota(self, limit: str, amount: int) -> None:
        """Charge usage outside the pipeline to the caller's quota, and throttle if needed."""
        meter, now_s = self._pipeline.meter_of(self), self.server.loop.time()
        if meter is not None:
            meter.charge(limit, amount, now_s)
            wait_ms_max = WRITER_PAUSE_MS_MAX if limit == CHANGES else PAUSE_MS_MAX
            await asyncio.sleep(min(meter.throttle_time_ms(now_s), wait_ms_max) / 1000)

    def _new_call(self, request: tuple[Any, ...]) -> _LocalCall:
        """Begin a request.

        Raises:
            RefusedError: The caller's read quota is exhausted. Without this error, the console
                would show a misleading empty page.
        """
        call = _LocalCall(self, request)
        call.meter = self._pipeline.meter_of(self, call.api)
        if call.api is ApiKey.FETCH and call.withholds_records:
            detail = "you have read more than your quota allows; try again later"
            raise RefusedError(ErrorCode.TOO_BUSY, detail)
        return call
