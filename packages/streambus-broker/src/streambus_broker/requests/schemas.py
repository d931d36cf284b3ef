"""SCHEMAS: the registry over StreamBus's own protocol, as the command line uses it."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from streambus_broker.errors import RefusedError
from streambus_broker.network.abandonment import pending_change
from streambus_broker.requests.meters import CHANGES
from streambus_broker.requests.pipeline import WRITER_PAUSE_MS_MAX
from streambus_protocol import ErrorCode, SchemasResponse

if TYPE_CHECKING:
    from streambus_broker.network.calls import Call
    from streambus_broker.schemas.registry import Registry
    from streambus_protocol import SchemasRequest

_FORBIDDEN, _UNAVAILABLE = 403, 503


class SchemasApi:
    """Handles SCHEMAS.

    Args:
        registry: The schema registry.
    """

    def __init__(self, registry: Registry) -> None:
        self._registry = registry

    async def handle(self, call: Call, request: SchemasRequest) -> SchemasResponse:
        """Handle a SCHEMAS request; the schema registry authorizes the caller itself.

        Raises:
            RefusedError: The caller is not authorized, or this broker's metadata may be stale.
        """
        from urllib.parse import parse_qsl, unquote

        from streambus_broker.schemas.rest import (  # most brokers never need it
            RestRequest,
            handle_request,
        )

        async def pay() -> None:
            if call.meter is not None:  # throttling is applied when the response is sent
                call.meter.charge(CHANGES, 1, call.connection.server.loop.time())
                call.pause_ms_max = WRITER_PAUSE_MS_MAX

        path, _, query = request.path.partition("?")
        connection = call.connection
        rest_request = RestRequest(
            request.method,
            tuple(unquote(part) for part in path.strip("/").split("/")),
            parse_qsl(query),
            request.body,
            connection.principal,
            connection.address,
            pay,
        )
        staleness = self._registry.stale_reason()
        status, body = await handle_request(self._registry, rest_request)
        if change := pending_change():
            change.check_awaited()  # clients retry this error, but not the registry's
        if status == _FORBIDDEN:
            raise RefusedError(ErrorCode.NOT_ALLOWED, body["message"])
        if status == _UNAVAILABLE and staleness:
            raise RefusedError(ErrorCode.NO_QUORUM, body["message"])
        return SchemasResponse(0, None, status, json.dumps(body).encode())
