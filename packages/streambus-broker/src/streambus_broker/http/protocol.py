"""HTTP/1.1 connections that evict the oldest idle connection when the port is full.

uvicorn returns 503 to all clients while too many connections are open, and does not close
connections that never sent a request. A few idle clients would make an orchestrator believe that
the broker is dead. Stalled clients, which never finish a request or never read a response, would
have the same effect. If no connection is idle, the oldest of these stalled connections is closed.
If all connections are active, a new connection may only request health probes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from uvicorn.protocols.http.flow_control import service_unavailable

from streambus_broker.http.memory import PIECE_BYTES
from streambus_broker.http.parsing import BoundedProtocol
from streambus_broker.network.send_queue import limit_kernel_buffer

if TYPE_CHECKING:
    import asyncio

    from starlette.types import ASGIApp, Receive, Scope, Send

PROBE_PATHS = frozenset({"/health/live", "/health/ready", "/health/started"})
"""The health probes, which are served without authentication, even if the port is full."""


class _ProbesOnly:
    """Serves only health probes, on a connection over the limit."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        app: Any = self._app if scope["path"] in PROBE_PATHS else service_unavailable
        await app(scope, receive, send)


class HttpProtocol(BoundedProtocol):
    """An HTTP/1.1 connection that can be evicted when the port is full."""

    _opened_s = 0.0

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # as uvicorn's
        """Evict an idle or stalled connection if the port is full."""
        super().connection_made(transport)
        transport.set_write_buffer_limits(high=PIECE_BYTES // 2)
        limit_kernel_buffer(transport)
        self._opened_s = self.loop.time()
        self.app_state = {**self.app_state, "transport": transport}  # ASGI does not expose it
        limit, self.limit_concurrency = self.limit_concurrency, None  # uvicorn would reject probes
        if limit is None or len(self.connections) < limit:
            return
        others = (each for each in self.connections if isinstance(each, HttpProtocol))
        evictable = [each for each in others if each is not self and each.waits_for_client]
        if evictable:
            oldest = min(evictable, key=lambda each: (not each.is_idle, each._opened_s))
            self.connections.discard(oldest)
            oldest.transport.abort()
        else:
            self.app = cast("Any", _ProbesOnly(cast("ASGIApp", self.app)))

    @property
    def waits_for_client(self) -> bool:
        """Whether the broker waits for the client to send a request or to read a response."""
        return self.is_idle or self.cycle.more_body or self.flow.write_paused
