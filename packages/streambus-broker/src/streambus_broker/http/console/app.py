"""The console's pages: addresses, headers and errors. Loaded with the first page view.

Every address is relative to the page, and all pages lie in one folder. So the console works behind
a proxy under any path, without being told.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
from typing import TYPE_CHECKING, Any

import jinja2
from starlette.responses import HTMLResponse, Response
from starlette.routing import Route, Router

from streambus_broker.errors import RefusedError
from streambus_broker.http.console import formatting
from streambus_broker.http.console.access_page import access_page
from streambus_broker.http.console.audit_page import audit_page
from streambus_broker.http.console.broker_page import broker_page
from streambus_broker.http.console.forms import change
from streambus_broker.http.console.group_page import group_page
from streambus_broker.http.console.live import live
from streambus_broker.http.console.overview import overview
from streambus_broker.http.console.topic_page import read_one, topic_page
from streambus_broker.http.console.visit import NotThereError, Visit
from streambus_protocol import ErrorCode, ProtocolError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from starlette.requests import Request

    from streambus_broker.http.console.visit import Context
    from streambus_broker.http.view import BrokerView

    View = Callable[[Visit], Awaitable[Context]]

_HERE = os.path.dirname(__file__)
_REFRESH_S, _REST = 3, 50
"""How often a page refreshes itself; where that is much work, it rests fifty times as long."""
_SEARCHES_AT_ONCE = 1  # each works half of the time, and the other half is for clients
_TYPES = {".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
_SAFE = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:;"
        " connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
}
_STATUS = {
    ErrorCode.NOT_ALLOWED: 403,
    ErrorCode.NOT_AUTHENTICATED: 401,
    ErrorCode.UNKNOWN_TOPIC: 404,
    ErrorCode.UNKNOWN_GROUP: 404,
    ErrorCode.INVALID_REQUEST: 400,
}
_PARTS = {
    "overview": ("lists",),
    "topic": ("record", "readers"),
    "group": ("progress",),
}
"""The parts of a page that ``only=`` can refresh separately."""
_PAGES: dict[str, View] = {
    "": overview,
    "topic": topic_page,
    "group": group_page,
    "broker": broker_page,
    "access": access_page,
    "audit": audit_page,
}


class Console:
    """Everything that the pages have in common.

    Args:
        broker: The broker that serves them.

    Attributes:
        searching: Limits the number of concurrent searches.
        streams: Pages that follow a topic.
    """

    def __init__(self, broker: BrokerView) -> None:
        self.broker = broker
        self.searching = asyncio.Semaphore(_SEARCHES_AT_ONCE)
        self.streams = 0
        self.static = dict(_static_files())
        self.templates = jinja2.Environment(
            loader=jinja2.FileSystemLoader(os.path.join(_HERE, "templates")),
            autoescape=True,
            undefined=jinja2.StrictUndefined,
            trim_blocks=True,
            lstrip_blocks=True,
            auto_reload=False,
        )
        self.templates.filters |= {
            name: getattr(formatting, name) for name in ("number", "size", "lasting", "moment")
        }
        self.templates.globals["counted"] = formatting.counted
        self.templates.globals["file"] = self._file

    def routes(self) -> list[Route]:
        """Make the routes below the console's path."""
        pages = [
            Route(f"/{name}", self._page(name or "overview", view)) for name, view in _PAGES.items()
        ]
        return [
            *pages,
            Route("/live", self._live),
            Route("/change", self._change, methods=["GET", "POST"]),
            Route("/value", self._value),
            Route("/history", self._history),
            Route("/static/{name}", self._static),
        ]

    def visit(self, request: Request) -> Visit:
        """Begin to serve a request."""
        return Visit(self.broker, request, self.searching)

    def render(self, template: str, visit: Visit, context: Context) -> str:
        """Make a page, or a part of one."""
        node = self.broker.node
        took_s = node.loop.time() - visit.began_s - visit.reader.lost_s
        cluster = node.config.console_name or f"StreamBus {node.state.cluster.cluster_id[:6]}"
        common = {
            "cluster": cluster,
            "is_production": "prod" in cluster.lower(),
            "caller": visit.caller,
            "may_change": visit.may_change,
            "now_ms": visit.now_ms,
            "node_id": node.config.node_id,
            "part": visit.text("only"),
            "pace": max(_REFRESH_S, round(took_s * _REST)),
        }
        return self.templates.get_template(f"{template}.html").render(common | context)

    def _file(self, name: str) -> str:
        """The address of a file, which changes with its content."""
        return f"static/{name}?{self.static[name][1]}"

    # --- answers ---------------------------------------------------------------------------------

    def _page(self, template: str, view: View) -> Callable[[Request], Awaitable[Response]]:
        async def serve(request: Request) -> Response:
            visit, status = self.visit(request), 200
            part = visit.text("only")
            chosen = part if part in _PARTS.get(template, ()) else template
            async with visit.reader:
                try:
                    text = self.render(chosen, visit, await view(visit))
                except (NotThereError, RefusedError, ProtocolError) as error:
                    code = getattr(error, "code", ErrorCode.UNKNOWN_TOPIC)
                    status = _STATUS.get(code, 503)
                    context = {"title": "Not here", "problem": str(error), "command": ""}
                    text = self.render("problem", visit, context)
            return HTMLResponse(text, status, {**_SAFE, "Cache-Control": "no-store"})

        return serve

    async def _live(self, request: Request) -> Response:
        return await live(self, request, _SAFE)

    async def _change(self, request: Request) -> Response:
        return await change(self, request, {**_SAFE, "Cache-Control": "no-store"})

    async def _value(self, request: Request) -> Response:
        """Give the value of a record as a file."""
        visit = self.visit(request)
        partition, _, offset = visit.text("at").partition("-")
        headers = {**_SAFE, "Content-Disposition": 'attachment; filename="value.bin"'}
        async with visit.reader:
            try:
                topic = visit.topic()
                [extent] = await visit.reader.extents(topic, (int(partition),))
                subject = await read_one(visit, topic.name, extent, int(offset))
            except (NotThereError, RefusedError, ValueError, OverflowError) as error:
                return Response(str(error), 404, _SAFE, "text/plain")
        if subject is None or subject.value is None:
            return Response("there is no value", 404, _SAFE, "text/plain")
        return Response(subject.value, 200, headers, "application/octet-stream")

    async def _history(self, request: Request) -> Response:
        """Give the last ten minutes as columns, for the curves of who may see the cluster."""
        may_see = self.visit(request).may("describe", "cluster")
        samples = list(self.broker.history.samples) if may_see else []
        columns = [list(each) for each in zip(*samples, strict=True)]
        return Response(json.dumps(columns), 200, _SAFE, "application/json")

    async def _static(self, request: Request) -> Response:
        found = self.static.get(request.path_params["name"])
        if found is None:
            return Response("there is no such file", 404, _SAFE, "text/plain")
        data, tag, kind = found
        fresh = "public, max-age=31536000, immutable" if request.url.query == tag else "no-cache"
        return Response(data, 200, {**_SAFE, "Cache-Control": fresh}, kind)


def _static_files() -> Any:
    """Read the files for browsers: 150 KB."""
    folder = os.path.join(_HERE, "static")
    for name in sorted(os.listdir(folder)):
        kind = _TYPES.get(os.path.splitext(name)[1])
        if kind is not None:
            with open(os.path.join(folder, name), "rb") as file:
                data = file.read()
            yield name, (data, hashlib.sha256(data).hexdigest()[:12], kind)


def make_console(broker: BrokerView) -> Router:
    """Create the application that serves the console's paths."""
    return Router(Console(broker).routes(), redirect_slashes=False)
