"""Requests that a browser sends for pages of other sites.

A browser reaches ports on its own machine, and sends a login that it knows, whichever page asks.

- A page may send a form to any address. The browser then names the page's site, and changes of the
  schemas are refused. The console's forms have a secret of their own (`console.changing`).
- A site may give its own name the address 127.0.0.1. Then its pages may even read what a broker
  answers. Without authentication, only the request's host name reveals this. So a port on loopback
  answers only to its own names.
"""

from __future__ import annotations

from functools import lru_cache
from ipaddress import ip_address
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from starlette.responses import PlainTextResponse

from streambus_broker.http.protocol import FREE

if TYPE_CHECKING:
    from collections.abc import Collection

    from starlette.types import ASGIApp, Receive, Scope, Send


def host_of(scope: Scope) -> str:
    """The name or address by which a client calls this broker; empty where it makes no sense.

    A client that gives none is no browser: its host counts as ``localhost``.
    """
    return _hostname(dict(scope["headers"]).get(b"host", b"localhost"))


@lru_cache(maxsize=16)
def _hostname(header: bytes) -> str:
    try:
        return urlsplit("//" + header.decode("latin-1")).hostname or ""
    except ValueError:
        return ""


@lru_cache(maxsize=16)
def is_address(host: str) -> bool:
    """Whether a host is named by its address, or is this machine: no site can have such a name."""
    if host == "localhost" or host.endswith(".localhost"):
        return True
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def is_from_page(scope: Scope) -> bool:
    """Whether a page that may be another site's has a browser send a change.

    Browsers name the page's site with each change. Only where the connection is safe from others
    do they also say whether it is this one.
    """
    headers = dict(reversed(scope["headers"]))  # the first of each name counts
    site = headers.get(b"sec-fetch-site")
    if site is not None:
        return site not in (b"same-origin", b"none")
    return b"origin" in headers


class OwnNames:
    """Refuses requests to other names than a port on loopback has.

    Args:
        app: Serves the others.
        names: This broker's host names, beside its addresses.
    """

    def __init__(self, app: ASGIApp, names: Collection[str]) -> None:
        self._app = app
        self._names = names

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request."""
        app, host = self._app, host_of(scope)
        if scope["path"] not in FREE and not is_address(host) and host not in self._names:
            detail = (
                f"untrusted host name {host!a:.300} (possible DNS rebinding): use localhost or"
                " 127.0.0.1, also as the Host that a proxy sends, or name it in `advertise`\n"
            )
            app = PlainTextResponse(detail, status_code=421)
        await app(scope, receive, send)
