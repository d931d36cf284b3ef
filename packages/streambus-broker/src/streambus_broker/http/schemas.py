"""The schema registry on the root of the HTTP port, as serializers expect it.

``http://HOST:PORT`` is what they are given as the registry's address.
"""

from __future__ import annotations

import asyncio
import json
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Route

from streambus_broker.http.sites import is_from_page
from streambus_broker.http.visitor import Visitor
from streambus_broker.requests.meters import BYTES_IN, BYTES_OUT, CHANGES
from streambus_broker.schemas.paths import ROOTS, Ask, Text, answer

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

    from starlette.requests import Request

    from streambus_broker.http.view import BrokerView

MEDIA_TYPE = "application/vnd.schemaregistry.v1+json"
BODY_BYTES_MAX = 8 * 1024 * 1024
"""A schema of 1 MiB may take six times as much where its characters are escaped."""
_PART_CHARACTERS = 64 * 1024
_METHODS = ["GET", "POST", "PUT", "DELETE"]


async def _in_parts(found: Sequence[Any], visitor: Visitor) -> AsyncIterator[str]:
    """Write a list as JSON while its reader takes it: all schemas together have up to 256 MiB."""
    parts, size = ["["], 0
    for number, each in enumerate(found):
        text = json.dumps(each, ensure_ascii=False, separators=(",", ":"))
        parts.append("," * (number > 0) + text)
        size += len(text)
        if size > _PART_CHARACTERS:
            await visitor.pay(BYTES_OUT, size)
            yield "".join(parts)
            parts, size = [], 0
            await asyncio.sleep(0)  # others run also where the reader is fast
    await visitor.pay(BYTES_OUT, size)
    yield "".join((*parts, "]"))


def schema_routes(broker: BrokerView) -> Sequence[Route]:
    """Make the routes."""

    async def serve(request: Request) -> Response:
        if request.method != "GET" and is_from_page(request):
            detail = "a page of another site may have asked for this: schemas are not for browsers"
            return JSONResponse({"error_code": 403, "message": detail}, 403, media_type=MEDIA_TYPE)
        body = bytearray()
        async for chunk in request.stream():
            body += chunk
            if len(body) > BODY_BYTES_MAX:
                detail = f"the request has more than {BODY_BYTES_MAX:,} bytes"
                told = {"error_code": 413, "message": detail}
                return JSONResponse(told, 413, {"Connection": "close"}, MEDIA_TYPE)
        address = request.client.host if request.client else ""
        visitor = Visitor(broker, getattr(request.state, "caller", None), address)
        await visitor.pay(BYTES_IN, len(body))
        # A subject may have a slash in its name: only those of the path itself part it.
        path = request.scope["raw_path"].decode("latin-1").partition("?")[0]
        ask = Ask(
            request.method,
            tuple(unquote(part) for part in path.strip("/").split("/")),
            request.query_params.multi_items(),
            bytes(body),
            visitor.principal,
            address,
            partial(visitor.pay, CHANGES, 1),
        )
        status, told = await answer(broker.schemas, ask)
        if isinstance(told, list):
            return StreamingResponse(_in_parts(told, visitor), status, media_type=MEDIA_TYPE)
        kind = Response if isinstance(told, Text) else JSONResponse
        response = kind(told, status, media_type=MEDIA_TYPE)
        await visitor.pay(BYTES_OUT, len(response.body))
        return response

    return [
        Route(path, serve, methods=_METHODS)
        for root in ROOTS
        for path in (f"/{root}", f"/{root}/{{rest:path}}")
    ]
