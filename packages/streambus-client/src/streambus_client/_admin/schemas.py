"""The operation that calls the cluster's schema registry."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from streambus_client._arguments import validate_str
from streambus_client._network.operations import request_any
from streambus_client.errors import (
    IncompatibleSchemaError,
    InvalidArgumentError,
    SchemaNotFoundError,
    SchemaRegistryError,
    error_for,
)
from streambus_protocol import SchemasRequest

if TYPE_CHECKING:
    from streambus_client._network.operations import Operation, Session

METHODS = ("GET", "POST", "PUT", "DELETE")
_OK, _NOT_FOUND, _CONFLICT = 200, 404, 409


def request_schemas(
    session: Session, method: str, path: str, body: Any, deadline: float
) -> Operation[Any]:
    """Send a registry REST call to any broker; return the JSON response."""
    if method not in METHODS:
        raise InvalidArgumentError("method", f"is {method!r:.60}; use {', '.join(METHODS)}")
    try:
        sent = b"" if body is None else json.dumps(body).encode()
    except (TypeError, ValueError) as error:
        raise InvalidArgumentError("body", f"cannot be written as JSON: {error}") from error
    request = SchemasRequest(method, validate_str("path", path), sent)
    response, _ = yield from request_any(session, request, deadline)
    if response.error:
        raise error_for(response.error, "schemas", response.detail or "")
    document = json.loads(response.body)
    if response.status == _OK:
        return document
    code, detail = document["error_code"], document["message"]
    kinds = {_NOT_FOUND: SchemaNotFoundError, _CONFLICT: IncompatibleSchemaError}
    raise kinds.get(response.status, SchemaRegistryError)(code, detail)
