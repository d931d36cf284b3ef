"""The HTTP port: starlette on uvicorn, on the broker's own event loop.

Each group of endpoints is added by a mount, a function that creates routes from a read-only view of
the broker (`streambus_broker.http.view`). The schema registry's paths bypass starlette's router.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from functools import partial
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, cast

import anyio
import uvicorn
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from streambus_broker.config.addresses import join_address, split_address
from streambus_broker.http.auth import make_auth_protocol
from streambus_broker.http.console_mount import console_routes
from streambus_broker.http.cross_site import HostCheck
from streambus_broker.http.health import health_routes
from streambus_broker.http.memory import MemoryMiddleware
from streambus_broker.http.metrics.routes import import_metrics, metrics_routes
from streambus_broker.http.overload import PortLimits
from streambus_broker.http.port import HttpPort
from streambus_broker.http.protocol import HttpProtocol
from streambus_broker.http.schemas import SchemaRegistryMiddleware
from streambus_broker.http.view import allows_anonymous
from streambus_broker.imports import import_serially
from streambus_broker.jobs import on_grid, wait_and_clear
from streambus_broker.network.listener import local_address
from streambus_broker.telemetry.logs import LibraryLogHandler

if TYPE_CHECKING:
    import socket
    from collections.abc import Generator

    from starlette.requests import Request
    from starlette.types import ASGIApp

    from streambus_broker.http.api.app import RecordsApi
    from streambus_broker.http.view import BrokerView, Mount


_TICK_S = 1.0
_METRICS_DELAY_S = 0.25
_API_IS_OFF = {
    "error": "UNSUPPORTED_API",
    "message": "the HTTP API is off; start the broker with http_api = true (--http-api)",
}


class _Server(uvicorn.Server):
    """A uvicorn server that lets the broker handle signals and accept connections.

    Attributes:
        stopping: Set together with ``should_exit``, so that the server need not poll that flag.
    """

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self.stopping = asyncio.Event()

    async def main_loop(self) -> None:
        """Refresh the date header each second, until the server stops."""
        while not await self.on_tick(0):
            await wait_and_clear(self.stopping, on_grid(_TICK_S))

    def make_protocol(self, limits: PortLimits) -> asyncio.Protocol:
        """Create the protocol for a new connection."""
        protocol_class: Any = self.config.http_protocol_class
        protocol: HttpProtocol = protocol_class(
            config=self.config, server_state=self.server_state, app_state=self.lifespan.state
        )
        protocol.limits = limits
        return protocol

    @contextlib.contextmanager
    def capture_signals(self) -> Generator[None]:
        """Install no signal handlers."""
        yield


MOUNTS: tuple[Mount, ...] = (health_routes, metrics_routes, console_routes)


async def _on_disconnect(request: Request, error: Exception) -> Response:
    """Ignore a client that disconnects mid-request; that is not a broker error."""
    del request, error
    return Response(status_code=400)


async def _load_api(broker: BrokerView) -> RecordsApi | None:
    """Import and create the API for records, if it is enabled."""
    if not broker.node.config.http_api:
        return None
    module = await anyio.to_thread.run_sync(import_serially, "streambus_broker.http.api.app")
    api: RecordsApi = module.RecordsApi(broker)
    return api


async def serve_http(broker: BrokerView, listener: socket.socket) -> None:
    """Serve until cancelled."""
    credentials, audit = broker.node.server.credentials, broker.node.server.audit
    api = await _load_api(broker)
    api_route = Route("/v1/{path:path}", api or JSONResponse(_API_IS_OFF, 404))
    limits = PortLimits(broker)

    def admit(inner: ASGIApp) -> ASGIApp:
        """Apply the limits before the costly login, but within CORS, so pages can read refusals."""
        limited = partial(limits.serve, inner)
        return api.check_origin(limited) if api else limited

    app: ASGIApp = Starlette(
        routes=[api_route, *(route for mount in MOUNTS for route in mount(broker))],
        exception_handlers={ClientDisconnect: _on_disconnect},
    )
    app = MemoryMiddleware(SchemaRegistryMiddleware(app, broker), broker.node)
    if allows_anonymous(broker):
        credentials = None  # a cluster that is migrating to TLS secures this port last
        app = admit(app)
        if ip_address(listener.getsockname()[0]).is_loopback:
            advertised = broker.node.config.advertised_addresses().values()
            app = HostCheck(app, tuple(split_address(each)[0] for each in advertised))
    config = uvicorn.Config(
        app,
        log_config=None,
        access_log=False,
        lifespan="off",
        ws="none",
        http=HttpProtocol
        if credentials is None
        else make_auth_protocol(credentials, broker.node.state, audit, broker.logins, admit),
        interface="asgi3",
        timeout_keep_alive=cast("int", broker.node.config.http_idle_timeout_ms / 1000),
        server_header=False,
        proxy_headers=False,  # any local caller could choose its address in the audit log
    )
    config.load()
    logger = logging.getLogger("uvicorn.error")
    handler = LibraryLogHandler(broker.logger("http"))
    logger.addHandler(handler)
    logger.propagate = False
    server = _Server(config)
    make_protocol = partial(server.make_protocol, limits)
    port = HttpPort(broker.node, listener, credentials, make_protocol, limits)
    address = local_address(join_address(*listener.getsockname()[:2]))
    url = f"{'http' if credentials is None else 'https'}://{address}/"
    broker.logger("broker").info("start", "console started", url=url)
    serving = asyncio.create_task(server.serve(sockets=[]))
    try:
        await asyncio.wait([serving], timeout=_METRICS_DELAY_S)
        # By the first scrape, an upgrade may have replaced the files. A scrape retries.
        with contextlib.suppress(ImportError, OSError):
            await import_metrics()
        await asyncio.shield(serving)
    finally:
        server.should_exit = server.force_exit = True
        server.stopping.set()
        port.close()
        with anyio.CancelScope(shield=True):
            await serving
            for connection in list(server.server_state.connections):
                connection.transport.abort()  # a TLS shutdown could wait forever for the client
            await asyncio.sleep(0)
            if api:
                await api.close()
        logger.removeHandler(handler)
