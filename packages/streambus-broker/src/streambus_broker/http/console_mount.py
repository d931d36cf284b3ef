"""Mounts the console on the HTTP port, and loads it on the first page request."""

from __future__ import annotations

from typing import TYPE_CHECKING

import anyio
from starlette.responses import JSONResponse, Response
from starlette.routing import BaseRoute, Mount, Route

from streambus_broker.imports import import_serially

if TYPE_CHECKING:
    from collections.abc import Sequence

    from starlette.requests import Request
    from starlette.types import ASGIApp, Receive, Scope, Send

    from streambus_broker.http.view import BrokerView

PATH = "/console"


class _LazyConsole:
    """Imports the console on first use, on a thread so that the broker keeps serving."""

    def __init__(self, broker: BrokerView) -> None:
        self._broker = broker
        self._app: ASGIApp | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if self._app is None:
            name = "streambus_broker.http.console.app"
            module = await anyio.to_thread.run_sync(import_serially, name)
            if self._app is None:  # a concurrent request may have loaded it
                self._app = module.make_console(self._broker)
        await self._app(scope, receive, send)


async def _serve_root(request: Request) -> Response:
    """Redirect browsers to the console; return an empty JSON object to other clients."""
    if "text/html" in request.headers.get("accept", ""):
        return Response(status_code=303, headers={"Location": "console/"})
    return JSONResponse({})


async def _redirect_to_slash(request: Request) -> Response:
    """Redirect to the path with a trailing slash, which relative URLs need."""
    del request
    return Response(status_code=303, headers={"Location": "console/"})


def console_routes(broker: BrokerView) -> Sequence[BaseRoute]:
    """Create the routes."""
    return (
        Route("/", _serve_root),
        Route(PATH, _redirect_to_slash),
        Mount(PATH, app=_LazyConsole(broker)),
    )
