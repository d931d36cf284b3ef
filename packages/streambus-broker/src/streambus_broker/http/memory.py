"""Charges the bodies of HTTP requests and responses to the budget of `network.memory`."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from typing import TYPE_CHECKING

from starlette.requests import ClientDisconnect

from streambus_broker.errors import RefusedError
from streambus_broker.network.connection import restarts_timeout
from streambus_broker.network.memory import Account
from streambus_broker.network.send_queue import buffered_bytes
from streambus_protocol import ErrorCode

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from streambus_broker.partitions.node import Node

_TRIM_BYTES = 512 * 1024
"""The chunks of a larger body leave gaps in the heap that are too small for whole bodies."""
PIECE_BYTES = 32 * 1024
"""The most that is written at once, so that transports and OpenSSL keep small buffers."""


def no_memory_error() -> RefusedError:
    """The error for a request that does not fit into the budget now."""
    detail = "the requests in progress exceed queued_bytes_max; try again"
    return RefusedError(ErrorCode.TOO_BUSY, detail)


class RequestMemory:
    """The memory of one request.

    Attributes:
        account: Is charged for the response, and for the records that it is made of.
    """

    def __init__(self, node: Node, scope: Scope, receive: Receive, send: Send) -> None:
        self._node = node
        self._transport = scope["state"]["transport"]
        self._connection = scope["state"]["connection"]
        self._address = scope["client"][0] if scope["client"] else ""
        self._receive, self._send = receive, send
        self._body_bytes = self._sent_count = 0
        self.account = Account(node.server.memory, self._evict, self._progress)

    async def read_body(self, bytes_max: int) -> bytes | None:
        """Read and charge the body; None if it has more than ``bytes_max``.

        Raises:
            RefusedError: The budget is used up.
            TimeoutError: The body has stalled for ``frame_timeout_ms``.
            ClientDisconnect: The client has left.
        """
        chunks: list[bytes] = []
        timeout_s = self._node.config.frame_timeout_ms / 1000
        timer = asyncio.timeout(timeout_s) if self._connection.awaits_body else nullcontext()
        try:
            async with timer as timeout:
                while (message := await self._receive())["type"] != "http.disconnect":
                    chunks.append(message.get("body", b""))
                    if (size_bytes := self._body_bytes + len(chunks[-1])) > bytes_max:
                        return None
                    self.charge_body(size_bytes)
                    if not message.get("more_body"):
                        return b"".join(chunks)
                    if timeout and restarts_timeout(size_bytes, len(chunks[-1])):
                        timeout.reschedule(self._node.loop.time() + timeout_s)
            raise ClientDisconnect
        finally:
            chunks.clear()  # a traceback would keep them
            if self._body_bytes > _TRIM_BYTES:
                self._node.server.memory.trim()

    def charge_body(self, size_bytes: int) -> None:
        """Set the size of the body, or of what has replaced it. A lone body always fits.

        Raises:
            RefusedError: The budget is used up.
        """
        server, change_bytes = self._node.server, size_bytes - self._body_bytes
        bytes_max = max(server.memory.body_bytes_max(server.held_bytes), size_bytes)
        if change_bytes > 0 and server.memory.body_bytes + change_bytes > bytes_max:
            raise no_memory_error()
        server.memory.body_bytes += change_bytes
        self._body_bytes = size_bytes

    async def send(self, message: Message) -> None:
        """Send a message, and charge it until the transport has its last piece."""
        account, body = self.account, message.get("body", b"")
        account.is_blocked = True
        account.charge(self, len(body) + PIECE_BYTES)
        try:
            for end in range(PIECE_BYTES, max(len(body), 1) + PIECE_BYTES, PIECE_BYTES):
                has_more = end < len(body) or message.get("more_body", False)
                piece = {"body": body[end - PIECE_BYTES : end], "more_body": has_more}
                await self._send({**message, **piece} if len(body) > PIECE_BYTES else message)
                self._sent_count += 1
        finally:
            account.is_blocked = False
            account.charge(self, 0)

    def close(self) -> None:
        """Release everything."""
        self.charge_body(0)
        self.account.close()

    def _progress(self) -> int:
        return self._sent_count * PIECE_BYTES - buffered_bytes(self._transport)

    def _evict(self, detail: str) -> None:
        self._node.server.count_close("slow_reader", detail, self._address)
        self._transport.abort()


def memory_of(scope: Scope) -> RequestMemory:
    """The memory of a request that has passed `MemoryMiddleware`."""
    memory: RequestMemory = scope["state"]["memory"]
    return memory


class MemoryMiddleware:
    """Gives each request its `RequestMemory`."""

    def __init__(self, app: ASGIApp, node: Node) -> None:
        self._app = app
        self._node = node

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request."""
        memory = scope["state"]["memory"] = RequestMemory(self._node, scope, receive, send)
        try:
            await self._app(scope, receive, memory.send)
        finally:
            scope["state"].pop("memory").close()
