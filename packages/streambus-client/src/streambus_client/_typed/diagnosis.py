"""Tells an invalid record from a valid record that the consumer's type cannot read.

The type is at fault if the record was written with a schema of its topic's subject, and that schema
allows a structure that the type's schema does not. A value that only fails a constraint or a
validator of the type is an invalid record, which must not stop a group. A queue can wait without
stopping, so it also keeps such a record if the producer's class allows more than the type.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

from streambus_client._codecs.avro import Avro
from streambus_client._codecs.evolution import (
    may_hide_change,
    misread_fields,
    stored_outline,
    unknown_members,
)
from streambus_client._codecs.protobuf import Protobuf
from streambus_client._codecs.round_trip import FieldError
from streambus_client._typed.registry import fetch, subjects_of
from streambus_client.errors import NotAllowedError, SchemaNotFoundError
from streambus_client.inputs.framing import prefixed, schema_id_of, without_id
from streambus_client.runtime.denials import reraise_refused_login

if TYPE_CHECKING:
    from streambus_client._codecs.base import Schema, SchemaCodec
    from streambus_client._network.operations import Operation, Session
    from streambus_client.errors import DecodeError

_JSON_TYPES = {
    type(None): {"null"},
    bool: {"boolean"},
    int: {"integer", "number"},
    float: {"number"},
    str: {"string"},
    list: {"array"},
    dict: {"object"},
}


class Diagnosis:
    """Examines the decoding errors of one consumer. Safe for several threads."""

    def __init__(self) -> None:
        self._writers: dict[tuple[str, int], Schema] = {}  # by subject and id

    def examine(
        self, session: Session, codec: SchemaCodec[Any], error: DecodeError
    ) -> Operation[None]:
        """Mark the error if the codec's type is at fault.

        Raises:
            ClientError: the registry is unavailable.
        """
        part: Any = error._part
        data = prefixed(getattr(error.record, part), part, error.record.headers) or b""
        if (schema_id := schema_id_of(data)) is None:
            return
        subject = f"{error.topic}-{part}"
        if (subject, schema_id) not in self._writers:
            deadline = session.clock() + session.options.request_timeout_s
            try:
                if subject not in (yield from subjects_of(session, schema_id, deadline)):
                    return
                self._writers[subject, schema_id] = yield from fetch(session, schema_id, deadline)
            except SchemaNotFoundError:
                return
            except NotAllowedError as denial:  # a topic's readers may read its schemas
                reraise_refused_login(denial)
                return
        writer, payload = self._writers[subject, schema_id], without_id(data)
        if _is_incompatible(codec, writer, payload, error):
            error._is_type_incompatible = True
            error.add_note(
                f"the declared type is incompatible with schema {schema_id} of subject {subject!r};"
                " deploy a type that can read it"
            )
        else:
            error._is_writer_wider = _is_wider(codec, writer) and _is_valid(writer, payload)


def _is_wider(codec: SchemaCodec[Any], writer: Schema) -> bool:
    """Whether the writer's class has further fields, or may allow further values in a field."""
    written, declared = stored_outline(writer), codec._class_outline()
    if written is None or declared is None or codec._schema is None:
        return False
    widened = misread_fields(writer, codec._schema, declared, codec._outline_of)
    return (
        bool(written.keys() - declared.keys()) or any(widened) or may_hide_change(written, declared)
    )


def _is_valid(writer: Schema, payload: bytes) -> bool:
    try:
        if writer.kind == "JSON":
            return _fits(json.loads(payload), root := json.loads(writer.text), root)
        Avro(schema=writer.text).decode(payload)
    except Exception:  # noqa: BLE001 - fastavro's errors have no common base class
        return False
    return True


def _is_incompatible(
    codec: SchemaCodec[Any], writer: Schema, payload: bytes, error: DecodeError
) -> bool:
    reader = codec._schema
    if reader is None or reader == writer:
        return False
    if reader.kind != writer.kind:
        return True
    if isinstance(codec, Protobuf):
        return not codec._indexes_in(writer)
    if reader.kind == "AVRO":
        is_unresolved = isinstance(error.__cause__, FieldError)  # raised only by schema resolution
        return is_unresolved or _has_unknown_member(codec, writer, payload)
    try:
        value, written, wanted = map(json.loads, (payload.decode(), writer.text, reader.text))
        return _fits(value, written, written) and not _fits(value, wanted, wanted)
    except ValueError, RecursionError:
        return False


def _has_unknown_member(codec: SchemaCodec[Any], writer: Schema, payload: bytes) -> bool:
    """Whether the type lacks a member that Avro stores as a plain string or number."""
    unknown = list(unknown_members(stored_outline(writer) or {}, codec._class_outline() or {}))
    if not unknown:
        return False
    try:
        datum = Avro(schema=writer.text).decode(payload)
    except Exception:  # noqa: BLE001 - fastavro's errors have no common base class
        return False
    return any(member in _values_at(datum, path) for path, member in unknown)


def _values_at(datum: Any, path: str) -> list[Any]:
    """The parts of a datum at an outline's path."""
    found = [datum]
    for step in re.findall(r"\[]|{}|[^.[{]+", path):
        if step == "[]":
            found = [item for each in found if isinstance(each, list) for item in each]
        else:
            items = (item for each in found if isinstance(each, dict) for item in each.items())
            found = [value for name, value in items if step in ("{}", name)]
    return found


def _fits(value: Any, schema: Any, root: Any) -> bool:
    """Whether a value has the types, required fields and enum members of a JSON Schema."""
    if not isinstance(schema, dict):
        return schema is not False
    types = schema.get("type")
    if types and _JSON_TYPES[type(value)].isdisjoint([types] if isinstance(types, str) else types):
        return False
    if value not in schema.get("enum", [schema.get("const", value)]):
        return False
    parts = [(value, each) for each in (*schema.get("allOf", ()), _referenced(schema, root))]
    if isinstance(value, dict):
        if any(name not in value for name in schema.get("required", ())):
            return False
        others = schema.get("additionalProperties") or True  # readers ignore unknown fields
        parts += [(value[name], schema.get("properties", {}).get(name, others)) for name in value]
    elif isinstance(value, list) and "prefixItems" not in schema:
        parts += [(each, schema.get("items")) for each in value]
    branches = schema.get("anyOf") or schema.get("oneOf") or [True]
    return all(_fits(*part, root) for part in parts) and any(
        _fits(value, branch, root) for branch in branches
    )


def _referenced(schema: dict[str, Any], root: Any) -> Any:
    """The target of a schema's reference within its document, or None."""
    start, *steps = schema.get("$ref", "").split("/")
    target = root if start == "#" else None
    for step in steps:
        target = target.get(step) if isinstance(target, dict) else None
    return target
