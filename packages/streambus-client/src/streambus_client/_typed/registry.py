"""Confluent's framing, and the operations that register and fetch schemas."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from streambus_client._admin.schemas import request_schemas
from streambus_client._codecs.base import Schema
from streambus_client._network.operations import RetryDeadline
from streambus_client.errors import ClientError, SchemaNotFoundError, SchemaRegistryError

if TYPE_CHECKING:
    from streambus_client._network.operations import Operation, Session

MAGIC = b"\0"
FRAME_BYTES = 5
"""Framed data starts with the magic byte and a big-endian 32-bit schema id."""
_TRANSIENT_CODES = (42901, 50301)
"""The registry is busy, or has no controller."""


def register(session: Session, subject: str, schema: Schema, deadline: float) -> Operation[bytes]:
    """Register a schema and its imports, unless they exist; return the frame for its records."""
    body = yield from _request_body(session, schema, deadline)
    found = yield from _call(session, "POST", f"{_path(subject)}/versions", body, deadline)
    return MAGIC + int(found["id"]).to_bytes(FRAME_BYTES - 1)


def _request_body(session: Session, schema: Schema, deadline: float) -> Operation[dict[str, Any]]:
    references = []
    for name, imported in schema.references:
        body = yield from _request_body(session, imported, deadline)
        try:  # a lookup needs only permission to read the shared subject
            found = yield from _call(session, "POST", _path(name), body, deadline)
        except SchemaNotFoundError:
            yield from _call(session, "POST", f"{_path(name)}/versions", body, deadline)
            found = yield from _call(session, "POST", _path(name), body, deadline)
        references.append({"name": name, "subject": name, "version": found["version"]})
    return {"schema": schema.text, "schemaType": schema.kind, "references": references}


def fetch(session: Session, schema_id: int, deadline: float) -> Operation[Schema]:
    """Fetch a schema, with the references that are needed to decode its records."""
    return _fetch(session, f"/schemas/ids/{schema_id}?format=serialized", deadline, {})


def subjects_of(session: Session, schema_id: int, deadline: float) -> Operation[list[str]]:
    """List the subjects that have, or had, a schema as one of their versions."""
    return _call(session, "GET", f"/schemas/ids/{schema_id}/subjects?deleted=true", None, deadline)


def _fetch(
    session: Session, path: str, deadline: float, fetched: dict[str, Schema]
) -> Operation[Schema]:
    if path not in fetched:
        found = yield from _call(session, "GET", path, None, deadline)
        kind, references = found.get("schemaType", "AVRO"), []
        for each in found.get("references", ()) if kind == "AVRO" else ():
            version = f"{_path(each['subject'])}/versions/{each['version']}?deleted=true"
            referenced = yield from _fetch(session, version, deadline, fetched)
            references.append((each["name"], referenced))
        fetched[path] = Schema(kind, found["schema"], tuple(references))
    return fetched[path]


def _path(subject: str) -> str:
    return f"/subjects/{quote(subject, safe='')}"


def _call(session: Session, method: str, path: str, body: Any, deadline: float) -> Operation[Any]:
    """Make an idempotent call, retrying transient errors until the deadline."""
    with RetryDeadline(session, "the schema registry", deadline) as retry:
        while True:
            try:
                return (yield from request_schemas(session, method, path, body, deadline))
            except ClientError as error:
                if isinstance(error, SchemaRegistryError):
                    error.retriable = error.error_code in _TRANSIENT_CODES
                if not error.retriable:
                    raise
                yield retry.pause(error)
