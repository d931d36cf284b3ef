"""Serves a worker's health and metrics over HTTP.

The server shares the consumer's event loop, so a response proves that the loop is running.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import closing, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING

from streambus_client.errors import ClientError

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._addresses import Address
    from streambus_client._worker.metrics import Counts, Status

_REQUEST_TIMEOUT_S = 5
_CONNECTIONS_MAX = 64
"""Idle clients must not use up the file descriptors that a new child needs."""


def respond(request: bytes, status: Status, counts: Counts) -> bytes:
    """The response to a request's head."""
    method, _, rest = request.partition(b" ")
    path = rest.partition(b" ")[0].partition(b"?")[0]
    probes = {b"/health": status.ok, b"/health/ready": status.ok, b"/health/live": True}
    code, kind = HTTPStatus.OK, "text/plain"
    if method not in (b"GET", b"HEAD"):
        code, body = HTTPStatus.METHOD_NOT_ALLOWED, "use GET\n"
    elif path == b"/metrics":
        kind, body = "text/plain; version=0.0.4", counts.render(status)
    elif path in probes:
        code = HTTPStatus.OK if probes[path] else HTTPStatus.SERVICE_UNAVAILABLE
        kind, body = "application/json", json.dumps(status._asdict()) + "\n"
    else:
        code, body = HTTPStatus.NOT_FOUND, "use /health/live, /health/ready or /metrics\n"
    head = (
        f"HTTP/1.1 {code.value} {code.phrase}\r\nContent-Type: {kind}\r\n"
        f"Content-Length: {len(body)}\r\nAllow: GET, HEAD\r\nConnection: close\r\n\r\n"
    )
    return (head if method == b"HEAD" else head + body).encode("ascii")


async def listen(address: Address, status: Callable[[], Status], counts: Counts) -> asyncio.Server:
    """Start the server.

    Raises:
        ClientError: The address is not available.
    """
    connections: dict[asyncio.Task[None], asyncio.StreamWriter] = {}

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError, asyncio.LimitOverrunError):
            async with asyncio.timeout(_REQUEST_TIMEOUT_S):
                writer.write(respond(await reader.readuntil(b"\r\n\r\n"), status(), counts))

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for oldest in list(connections.values())[:-_CONNECTIONS_MAX]:
            oldest.close()
        connections[task := asyncio.create_task(serve(reader, writer))] = writer
        task.add_done_callback(connections.pop)

    try:
        return await asyncio.start_server(accept, address.host, address.port)
    except OSError as error:
        raise ClientError(f"cannot serve HTTP on {address}: {error.strerror or error}") from error
