"""The schema registry on the root of the HTTP port, as serializers expect it.

Serializers use ``http://HOST:PORT`` as the registry URL.
"""

from __future__ import annotations

import asyncio
import json
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from starlette.datastructures import QueryParams
from starlette.requests import ClientDisconnect
from starlette.responses import StreamingResponse

from streambus_broker.errors import RefusedError
from streambus_broker.http.cross_site import is_cross_site
from streambus_broker.http.local_connection import LocalConnection
from streambus_broker.http.memory import memory_of
from streambus_broker.network.abandonment import PendingChange
from streambus_broker.requests.meters import BYTES_IN, BYTES_OUT, CHANGES
from streambus_broker.schemas.rest import ROOTS, RawText, RestRequest, handle_request

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

    from starlette.types import ASGIApp, Receive, Scope, Send

    from streambus_broker.http.view import BrokerView

    ChargeQuota = Callable[[str, int], Awaitable[None]]

MEDIA_TYPE = "application/vnd.schemaregistry.v1+json"
BODY_BYTES_MAX = 8 * 1024 * 1024
"""The size limit of a request body: JSON escaping can make a 1 MiB schema six times as large."""
_PART_CHARACTERS = 64 * 1024
_CONTENT_TYPE = (b"content-type", MEDIA_TYPE.encode())
_json = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode


async def _skip_quota(limit: str, amount: int) -> None:
    """Skip quota accounting; used without authentication, because only users have quotas."""


async def _stream_json_list(found: Sequence[Any], charge_quota: ChargeQuota) -> AsyncIterator[str]:
    """Stream a list as JSON, because all schemas together may take 256 MiB."""
    parts, size = ["["], 0
    for number, each in enumerate(found):
        text = _json(each)
        parts.append("," * (number > 0) + text)
        size += len(text)
        if size > _PART_CHARACTERS:
            await charge_quota(BYTES_OUT, size)
            yield "".join(parts)
            parts, size = [], 0
            await asyncio.sleep(0)  # yield to other tasks even if the reader is fast
    await charge_quota(BYTES_OUT, size)
    yield "".join((*parts, "]"))


class SchemaRegistryMiddleware:
    """Serves the registry's paths, and passes all others on.

    This bypasses starlette's router, which would add 10% to each call.

    Args:
        app: Serves all other paths.
        broker: The broker with the registry.
    """

    def __init__(self, app: ASGIApp, broker: BrokerView) -> None:
        self._app = app
        self._broker = broker

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request."""
        is_registry_path = scope["path"].removeprefix("/").partition("/")[0] in ROOTS
        await (self._serve if is_registry_path else self._app)(scope, receive, send)

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["method"] != "GET" and is_cross_site(scope):
            detail = "possible cross-site request: browsers may not change schemas"
            return await _refuse(send, 403, detail)
        try:
            body = await memory_of(scope).read_body(BODY_BYTES_MAX)
        except ClientDisconnect, TimeoutError:
            return await _refuse(send, 400, "the request was interrupted")
        except RefusedError as error:
            return await _refuse(send, 429, error.detail)
        if body is None:
            detail = f"the request has more than {BODY_BYTES_MAX:,} bytes"
            return await _refuse(send, 413, detail, (b"connection", b"close"))
        address = scope["client"][0] if scope["client"] else ""
        caller = scope["state"].get("caller")
        charge_quota = (
            _skip_quota
            if caller is None
            else LocalConnection(self._broker, caller, address).charge_quota
        )
        await charge_quota(BYTES_IN, len(body))
        # Split before unquoting, because a subject's name may contain a slash.
        path = scope["raw_path"].decode("latin-1").partition("?")[0]
        parts = path.strip("/").split("/")
        request = RestRequest(
            scope["method"],
            tuple(map(unquote, parts) if "%" in path else parts),
            QueryParams(scope["query_string"]).multi_items() if scope["query_string"] else (),
            body,
            caller,
            address,
            partial(charge_quota, CHANGES, 1),
        )
        with PendingChange(scope["state"]["transport"]):
            status, document = await handle_request(self._broker.schemas, request)
        if isinstance(document, list):
            response = StreamingResponse(
                _stream_json_list(document, charge_quota), status, media_type=MEDIA_TYPE
            )
            return await response(scope, receive, send)
        content = (document if isinstance(document, RawText) else _json(document)).encode()
        await charge_quota(BYTES_OUT, len(content))
        return await _respond(send, status, content)


async def _respond(send: Send, status: int, content: bytes, *more: tuple[bytes, bytes]) -> None:
    headers = [(b"content-length", b"%d" % len(content)), _CONTENT_TYPE, *more]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": content})


async def _refuse(send: Send, status: int, detail: str, *more: tuple[bytes, bytes]) -> None:
    await _respond(send, status, _json({"error_code": status, "message": detail}).encode(), *more)
