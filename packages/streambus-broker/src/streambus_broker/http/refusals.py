"""Errors as JSON or as server-sent events, for the login check and the API for records. Pure."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from starlette.datastructures import Headers
from starlette.responses import JSONResponse, Response

from streambus_protocol import ErrorCode, ProtocolError

if TYPE_CHECKING:
    from starlette.types import Scope

    from streambus_broker.errors import RefusedError

EVENT_STREAM = "text/event-stream"
HEADERS = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}


def describe(error: RefusedError | ProtocolError) -> dict[str, object]:
    """The JSON object of an error."""
    return {"error": ErrorCode(error.code).name, "message": str(error)}


def problem_event(error: RefusedError | ProtocolError) -> bytes:
    """Encode an error as an event. The name ``error`` is taken by ``EventSource`` itself."""
    return b"event: problem\ndata: %b\n\n" % json.dumps(describe(error)).encode()


def retry_response(scope: Scope, status: int, error: RefusedError) -> Response:
    """Report a temporary error so that the client tries again.

    ``EventSource`` gives up after any status but 200, and reconnects after a stream's end. Each
    response resets its last event id (WHATWG HTML 9.2.6), so the event repeats the client's id.
    """
    headers = Headers(scope=scope)
    is_stream = scope["method"] == "GET" and scope["path"].endswith("/events")
    if is_stream and EVENT_STREAM in headers.get("accept", ""):
        last_id = b"id: %b\n" % headers.get("last-event-id", "").encode("latin-1")
        return Response(last_id + problem_event(error), 200, HEADERS, EVENT_STREAM)
    return JSONResponse(describe(error), status, {**HEADERS, "Retry-After": "1"})
