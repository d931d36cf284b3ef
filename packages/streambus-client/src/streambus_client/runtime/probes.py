"""Serves a supervisor's health and metrics over HTTP.

The port has no login, so the reports must not quote records.
"""

from __future__ import annotations

import asyncio
import json
import threading
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, TypeAlias

from streambus_client._addresses import Address
from streambus_client.errors import ClientError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    Health: TypeAlias = Callable[[str], dict[str, Any]]
    """Returns the report for a path. Its key ``ok`` decides the status, except for liveness."""

_REQUEST_TIMEOUT_S = 5
_CONNECTIONS_MAX = 64
"""Idle clients must not use up the file descriptors that a new child needs."""


def _respond(request: bytes, health: Health, metrics: Callable[[], str]) -> bytes:
    """The response to a request's first line."""
    method, _, rest = request.partition(b" ")
    path = rest.partition(b" ")[0].partition(b"?")[0]
    code, kind = HTTPStatus.OK, "text/plain"
    if method not in (b"GET", b"HEAD"):
        code, body = HTTPStatus.METHOD_NOT_ALLOWED, "use GET\n"
    elif path == b"/metrics":
        kind, body = "text/plain; version=0.0.4", metrics()
    elif path in (b"/health", b"/health/ready", b"/health/live"):
        report = health(path.decode())
        if not (report["ok"] or path == b"/health/live"):
            code = HTTPStatus.SERVICE_UNAVAILABLE
        kind, body = "application/json", json.dumps(report) + "\n"
    else:
        code, body = HTTPStatus.NOT_FOUND, "use /health/live, /health/ready or /metrics\n"
    head = (
        f"HTTP/1.1 {code.value} {code.phrase}\r\nContent-Type: {kind}\r\n"
        f"Content-Length: {len(body.encode())}\r\nAllow: GET, HEAD\r\nConnection: close\r\n\r\n"
    )
    return (head if method == b"HEAD" else head + body).encode()


async def listen(
    address: tuple[str, int], health: Health, metrics: Callable[[], str]
) -> asyncio.Server:
    """Serve on the running event loop, so that a response proves that the loop works.

    Raises:
        ClientError: The address is not available.
    """
    connections: dict[asyncio.Task[None], asyncio.StreamWriter] = {}

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError, asyncio.LimitOverrunError):
            async with asyncio.timeout(_REQUEST_TIMEOUT_S):
                line = request = await reader.readuntil()
                while line.strip():
                    line = await reader.readuntil()
                writer.write(_respond(request, health, metrics))

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for oldest in list(connections.values())[:-_CONNECTIONS_MAX]:
            oldest.close()
        connections[task := asyncio.create_task(serve(reader, writer))] = writer
        task.add_done_callback(connections.pop)

    try:
        return await asyncio.start_server(accept, *address)
    except OSError as error:
        reason = error.strerror or error
        raise ClientError(f"cannot serve HTTP on {Address(*address)}: {reason}") from error


@contextmanager
def listening_in_thread(
    address: tuple[str, int], health: Health, metrics: Callable[[], str]
) -> Iterator[None]:
    """Like `listen`, during a block of a program that has no event loop."""
    with asyncio.Runner() as runner, closing(runner.run(listen(address, health, metrics))):
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        try:
            yield
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
