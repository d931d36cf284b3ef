"""Confluent's framing, and the operations that register and fetch schemas."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from streambus_client._admin.schemas import request_schemas
from streambus_client._codecs.base import Schema, SchemaCodec
from streambus_client._codecs.evolution import misread_fields, stored_outline, with_outline
from streambus_client._codecs.subsets import is_subset
from streambus_client._codecs.widening import widened_versions
from streambus_client._network.operations import RetryDeadline
from streambus_client.errors import (
    ClientError,
    IncompatibleSchemaError,
    SchemaNotFoundError,
    SchemaRegistryError,
)

if TYPE_CHECKING:
    from streambus_client._codecs.base import Outline
    from streambus_client._network.operations import Operation, Session

MAGIC = b"\0"
FRAME_BYTES = 5
"""Framed data starts with the magic byte and a big-endian 32-bit schema id."""
_INCOMPATIBLE = 409
_TRANSIENT_CODES = (42901, 50301)
"""The registry is busy, or has no controller."""


def register(
    session: Session, subject: str, codec: SchemaCodec[Any], deadline: float
) -> Operation[bytes]:
    """Find or register a codec's schema and its imports; return the frame for its records.

    Raises:
        IncompatibleSchemaError: the schema is new, breaks the subject's compatibility level, and is
            no subset of a version that is registered or can be widened.
    """
    try:
        return (yield from _register_exact(session, subject, codec, deadline))
    except IncompatibleSchemaError as error:
        if frame := (yield from _find_superset(session, subject, codec, deadline)):
            session.warn(
                f"writing with the wider schema {int.from_bytes(frame)} of subject {subject!r},"
                " because the declared type cannot be a new version; consumers with this type may"
                " not read all records"
            )
            return frame
        error.add_note(
            "keep the former fields and members, and give new fields a default; or, once no reader"
            f" needs the old records, run: streambus schema config {subject} --compatibility none"
        )
        raise


def _find_superset(
    session: Session, subject: str, codec: SchemaCodec[Any], deadline: float
) -> Operation[bytes | None]:
    """Return the frame of the oldest version that describes all values of a codec's class.

    If there is none, this registers a widened version. A key contains its schema's id, so later
    versions must not change the choice.
    """
    if codec._schema is None or (outline := codec._class_outline()) is None:
        return None
    own, path = with_outline(codec._schema, outline), f"{_path(subject)}/versions"
    versions, schemas = (yield from _call(session, "GET", path, None, deadline)), []
    for number in versions:
        found = yield from _call(session, "GET", f"{path}/{number}", None, deadline)
        if is_subset(own, registered := Schema(found.get("schemaType", "AVRO"), found["schema"])):
            return _frame(found)
        if not found.get("references"):
            schemas.append(registered)
    earlier = yield from _versions_to_read(session, subject, versions, deadline)
    for wider in widened_versions(own, reversed(schemas)):
        with suppress(IncompatibleSchemaError):
            _check_readable(earlier, wider, stored_outline(wider) or outline, codec)
            body = yield from _request_body(session, wider, deadline)
            return _frame((yield from _call(session, "POST", path, body, deadline)))
    return None


def _register_exact(
    session: Session, subject: str, codec: SchemaCodec[Any], deadline: float
) -> Operation[bytes]:
    schema, outline, path = codec._schema, codec._class_outline(), _path(subject)
    assert schema is not None
    # A key contains its schema's id, so all releases must register the same text for it.
    stored = None if subject.endswith("-key") else outline
    try:
        versions = yield from _call(session, "GET", f"{path}/versions", None, deadline)
    except SchemaNotFoundError:
        versions = []
    if versions:
        known = [with_outline(schema, stored), schema, *codec._equivalents()]
        if frame := (yield from _find(session, subject, known, deadline)):
            return frame
        earlier = yield from _versions_to_read(session, subject, versions, deadline)
        earlier = {number: each for number, each in earlier.items() if each.kind == schema.kind}
        if earlier and (successor := codec._successor(earlier[max(earlier)])) != schema:
            schema = successor
            if frame := (
                yield from _find(session, subject, [with_outline(schema, stored)], deadline)
            ):
                return frame
        _check_readable(earlier, schema, outline, codec)
    body = yield from _request_body(session, with_outline(schema, stored), deadline)
    return _frame((yield from _call(session, "POST", f"{path}/versions", body, deadline)))


def _check_readable(
    earlier: dict[int, Schema], new: Schema, outline: Outline | None, codec: SchemaCodec[Any]
) -> None:
    for number, old in earlier.items():
        fields = misread_fields(old, new, outline, codec._outline_of)
        if old.kind == new.kind and (problems := "; ".join(fields)):
            detail = f"the new type cannot read all records of version {number}: {problems}"
            raise IncompatibleSchemaError(_INCOMPATIBLE, detail)


def _frame(version: dict[str, Any]) -> bytes:
    return MAGIC + int(version["id"]).to_bytes(FRAME_BYTES - 1)


def _find(
    session: Session, subject: str, schemas: list[Schema], deadline: float
) -> Operation[bytes | None]:
    """Return the frame of the first of these schemas that the subject has."""
    for schema in dict.fromkeys(schemas):
        body = yield from _request_body(session, schema, deadline)
        with suppress(SchemaNotFoundError):
            return _frame((yield from _call(session, "POST", _path(subject), body, deadline)))
    return None


def _versions_to_read(
    session: Session, subject: str, versions: list[int], deadline: float
) -> Operation[dict[int, Schema]]:
    """Fetch the versions whose records a new one must read, by the subject's level."""
    path = f"/config/{quote(subject, safe='')}?defaultToGlobal=true"
    config = yield from _call(session, "GET", path, None, deadline)
    level, schemas = config.get("compatibilityLevel", "BACKWARD"), {}
    if level.startswith(("BACKWARD", "FULL")):
        for number in versions if level.endswith("TRANSITIVE") else versions[-1:]:
            path = f"{_path(subject)}/versions/{number}?format=serialized&deleted=true"
            schemas[number] = yield from _fetch(session, path, deadline, {})
    return schemas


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
