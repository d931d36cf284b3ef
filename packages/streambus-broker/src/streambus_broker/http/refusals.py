"""Errors as JSON or as server-sent events. `http.overload` adds ``Retry-After``."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from starlette.datastructures import Headers, QueryParams
from starlette.responses import Response

from streambus_protocol import ErrorCode, ProtocolError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.types import Scope

    from streambus_broker.errors import RefusedError

EVENT_STREAM = "text/event-stream"
HEADERS = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}
TEMPORARY_STATUSES = (429, 503)
REPLACED_STATUS = "streambus.replaced_status"
"""The key in a request's scope for the status that a ``problem`` event has replaced."""


def describe(error: RefusedError | ProtocolError) -> dict[str, object]:
    """The JSON object of an error."""
    return {"error": ErrorCode(error.code).name, "message": str(error)}


def problem_event(error: RefusedError | ProtocolError, status: int) -> bytes:
    """Encode an error as an event. The name ``error`` is taken by ``EventSource`` itself."""
    problem = describe(error) | {"retriable": status in TEMPORARY_STATUSES}
    return b"event: problem\ndata: %b\n\n" % json.dumps(problem).encode()


def is_stream(scope: Mapping[str, Any]) -> bool:
    """Whether a request asks for an event stream of the API."""
    path: str = scope["path"]
    return scope["method"] == "GET" and path.startswith("/v1/") and path.endswith("/events")


def error_response(scope: Scope, status: int, error: RefusedError | ProtocolError) -> Response:
    """Report an error in the form that the client can act on.

    ``EventSource`` hides any status but 200 and gives up, and reconnects after a stream's end. So a
    temporary error becomes an event, and a permanent one only if the page asks for that. Each
    response resets the last event id (WHATWG HTML 9.2.6), so the event repeats the client's id.
    """
    headers = Headers(scope=scope)
    if is_stream(scope) and (
        (status in TEMPORARY_STATUSES and EVENT_STREAM in headers.get("accept", ""))
        or QueryParams(scope["query_string"]).get("status") == "events"
    ):
        scope[REPLACED_STATUS] = status
        last_id = b"id: %b\n" % headers.get("last-event-id", "").encode("latin-1")
        return Response(last_id + problem_event(error, status), 200, HEADERS, EVENT_STREAM)
    problem = describe(error)
    if scope["method"] == "POST" and scope["path"].startswith("/v1/"):
        problem["maybe_written"] = False  # a write that has begun reports its own outcome
    body = json.dumps(problem, separators=(",", ":"))
    return Response(body, status, HEADERS, "application/json")
