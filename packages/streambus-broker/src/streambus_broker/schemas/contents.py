"""Parses schemas from requests, resolves their references, and looks them up. Pure.

Equal schemas have equal digests, however they are written. A digest covers the schema's canonical
form, the ids of the schemas that it references, and its ``metadata`` and ``ruleSet`` fields.
"""

from __future__ import annotations

import json
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from streambus_broker.controller.schemas import Reference, SchemaRecord, VersionRecord
from streambus_broker.errors import SchemaError
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_broker.controller.schemas import Schemas, SubjectRecord

KINDS = ("AVRO", "JSON", "PROTOBUF")
TEXT_BYTES_MAX = 1024 * 1024
REFERENCES_MAX = 1_000
"""The most schemas that one schema may reference, directly or indirectly."""
REFERENCE_BYTES_MAX = 8 * 1024 * 1024
LATEST = -1
_EXTRA_FIELDS = ("metadata", "ruleSet")
_UNSUPPORTED = ("schemaTagsToAdd", "schemaTagsToRemove", "propagateSchemaTags")

INVALID_SCHEMA = 42201
INVALID_VERSION = 42202
NO_SUBJECT, NO_VERSION, NO_SCHEMA = 40401, 40402, 40403

Source = tuple[str, tuple[tuple[str, str], ...]]
"""A schema's text, and the (name, text) of each referenced schema in dependency order."""


class SubmittedSchema(NamedTuple):
    """A schema as a client sends it.

    Attributes:
        kind: ``AVRO``, ``JSON`` or ``PROTOBUF``.
        text: The schema.
        references: The referenced schemas; a version may be `LATEST`.
        more: The ``metadata`` and ``ruleSet`` fields, encoded as in `SchemaRecord.more`.
        schema_id: The explicit schema id of an import request; 0 if none is given.
        version: The version to register; 0 for the next one.
        omitted: Which of ``metadata`` and ``ruleSet`` were absent or null. A new version inherits
            those fields from the latest version.
        normalize: Whether the request asks to ignore the order of Protobuf fields and imports.
    """

    kind: str
    text: str
    references: tuple[Reference, ...] = ()
    more: str = ""
    schema_id: int = 0
    version: int = 0
    omitted: tuple[str, ...] = ()
    normalize: bool = False


def parse_schema_request(body: Mapping[str, Any]) -> SubmittedSchema:
    """Read a schema out of a request; unknown fields are ignored.

    Raises:
        SchemaError: Something is missing, of a wrong type, or too large.
    """
    kind, text = body.get("schemaType") or "AVRO", body.get("schema")
    if kind not in KINDS:
        raise SchemaError(INVALID_SCHEMA, f"schemaType is {kind!r:.60}: use {', '.join(KINDS)}")
    if not isinstance(text, str) or not text.strip():
        raise SchemaError(INVALID_SCHEMA, "schema is missing: pass it as a string")
    if len(text.encode("utf-8", "replace")) > TEXT_BYTES_MAX:
        raise SchemaError(42209, f"the schema has more than {TEXT_BYTES_MAX:,} bytes")
    try:
        references = tuple(map(_reference, body.get("references") or ()))
        schema_id, version = _number(body.get("id") or 0), _number(body.get("version") or 0)
    except (TypeError, KeyError, AttributeError) as error:
        detail = "references need name, subject and version; id and version must be numbers"
        raise SchemaError(INVALID_SCHEMA, detail) from error
    if not 0 <= max(schema_id, version) < 2**31:
        raise SchemaError(INVALID_VERSION, "id and version must be numbers from 1 to 2,147,483,647")
    if refused := [key for key in _UNSUPPORTED if body.get(key)]:
        detail = f"{', '.join(refused)}: not supported; put tags in the schema or in metadata.tags"
        raise SchemaError(INVALID_SCHEMA, detail)
    omitted = tuple(key for key in _EXTRA_FIELDS if body.get(key) is None)
    # Clients echo values from a lookup, so treat -1 as absent.
    schema_id, version = max(schema_id, 0), max(version, 0)
    return SubmittedSchema(
        kind, text, references, encode_extra_fields(body), schema_id, version, omitted
    )


def encode_extra_fields(fields: Mapping[str, Any]) -> str:
    """Encode the metadata and rule set among ``fields`` as `SchemaRecord.more`.

    Raises:
        SchemaError: The encoded fields exceed the size limit.
    """
    extras = {key: fields[key] for key in _EXTRA_FIELDS if fields.get(key)}
    more = json.dumps(extras, sort_keys=True) if extras else ""
    if len(more) > TEXT_BYTES_MAX:
        raise SchemaError(42209, f"metadata and ruleSet have more than {TEXT_BYTES_MAX:,} bytes")
    return more


def _reference(sent: Mapping[str, Any]) -> Reference:
    return Reference(_text(sent["name"]), _text(sent["subject"]), _number(sent["version"]))


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError("no text")
    return value


def _number(value: Any) -> int:
    if type(value) is not int:
        raise TypeError("no number")
    return value


def find_subject(schemas: Schemas, name: str, *, deleted: bool = False) -> SubjectRecord:
    """Find a subject that has versions.

    Args:
        schemas: The current schemas.
        name: The subject's name.
        deleted: Whether to include a subject whose versions are all deleted.

    Raises:
        SchemaError: The subject does not exist.
    """
    subject = schemas.subjects.get(name)
    if subject is None or not (subject.versions if deleted else subject.live_versions):
        raise SchemaError(NO_SUBJECT, f"Subject '{name:.300}' not found.")
    return subject


def find_version(
    schemas: Schemas, name: str, number: int, *, deleted: bool = False
) -> VersionRecord:
    """Find a version of a subject; `LATEST` is the newest that is not deleted.

    Raises:
        SchemaError: The subject or version does not exist.
    """
    subject = find_subject(schemas, name, deleted=deleted)
    versions = subject.versions if deleted else subject.live_versions
    if number == LATEST:
        return (subject.live_versions or versions)[-1]
    found = next((each for each in versions if each.number == number), None)
    if found is None:
        raise SchemaError(NO_VERSION, f"Version {number} not found.")
    return found


def find_by_metadata(
    schemas: Schemas, name: str, wanted: Mapping[str, str], *, deleted: bool = False
) -> VersionRecord:
    """Find the newest version of a subject whose metadata has all ``wanted`` properties.

    Raises:
        SchemaError: No version matches.
    """
    subject = find_subject(schemas, name, deleted=deleted)
    for version in reversed(subject.versions if deleted else subject.live_versions):
        match json.loads(schemas.records[version.schema_id].more or "{}"):
            case {"metadata": {"properties": dict(has)}} if wanted.items() <= has.items():
                return version
    raise SchemaError(NO_SCHEMA, "Schema not found")


def record_of(schemas: Schemas, schema_id: int) -> SchemaRecord:
    """Find a schema by its id, including soft-deleted schemas.

    Raises:
        SchemaError: The schema does not exist.
    """
    record = schemas.records.get(schema_id)
    if record is None or not record.text:
        raise SchemaError(NO_SCHEMA, f"Schema {schema_id} not found")
    return record


def resolve_references(
    schemas: Schemas, references: tuple[Reference, ...]
) -> tuple[Reference, ...]:
    """Resolve references to concrete version numbers.

    Raises:
        SchemaError: A reference names a version that does not exist.
    """
    found = []
    for each in references:
        try:
            version = find_version(schemas, each.subject, each.version)
        except SchemaError as error:
            detail = (
                f"reference {each.name!r:.200} is to version {each.version} of {each.subject:.200},"
                " which does not exist: register it first"
            )
            raise SchemaError(INVALID_SCHEMA, detail) from error
        found.append(each._replace(version=version.number))
    return tuple(found)


def source_of(schemas: Schemas, text: str, references: tuple[Reference, ...]) -> Source:
    """Collect a schema and its transitive references.

    If one name refers to different schemas, the reference nearest to the root wins.

    Raises:
        SchemaError: The references exceed the count or size limit.
    """
    if not references:
        return text, ()
    resolved: dict[str, SchemaRecord] = {}
    level, size = references, 0
    while level:
        next_level: list[Reference] = []
        for each in level:
            if each.name in resolved:
                continue
            version = find_version(schemas, each.subject, each.version, deleted=True)
            record = resolved[each.name] = record_of(schemas, version.schema_id)
            size += len(record.text)
            if len(resolved) > REFERENCES_MAX or size > REFERENCE_BYTES_MAX:
                raise SchemaError(
                    INVALID_SCHEMA, "the schema references too many or too large schemas"
                )
            next_level += record.references
        level = tuple(next_level)
    ordered: dict[str, str] = {}
    stack = [(each.name, False) for each in reversed(references)]
    entered: set[str] = set()
    while stack:  # a schema's dependencies come before it
        name, is_done = stack.pop()
        if is_done:
            ordered.setdefault(name, resolved[name].text)
        elif name not in entered:
            entered.add(name)
            stack.append((name, True))
            stack += [(each.name, False) for each in reversed(resolved[name].references)]
    return text, tuple(ordered.items())


def digest_of(schemas: Schemas, sent: SubmittedSchema, canonical: bytes) -> bytes:
    """Compute a digest that is equal for equal schemas.

    Args:
        schemas: The current schemas.
        sent: The schema, with its references resolved to version numbers.
        canonical: Its normal form.
    """
    if not sent.references and not sent.more:
        return sha256(_PLAIN_DIGEST_PREFIXES[sent.kind] + canonical).digest()
    used = [
        (each.name, find_version(schemas, each.subject, each.version, deleted=True).schema_id)
        for each in sent.references
    ]
    return sha256(_digest_prefix(sent.kind, sorted(used), sent.more) + canonical).digest()


def _digest_prefix(kind: str, used: list[tuple[str, int]], more: str) -> bytes:
    """Encode the digest's inputs other than the normal form."""
    return json.dumps([kind, used, more]).encode() + b"\0"


_PLAIN_DIGEST_PREFIXES = {kind: _digest_prefix(kind, [], "") for kind in KINDS}


def referenced_by(schemas: Schemas, subject: str, number: int, *, deleted: bool) -> list[int]:
    """Return the ids of the schemas that reference a given version of a subject.

    Args:
        schemas: The current schemas.
        subject: The subject of the version that is referred to.
        number: The number of that version.
        deleted: Whether to include schemas whose versions are all soft-deleted.

    Cost: a scan of all schemas.
    """
    return sorted(
        record.schema_id
        for record in schemas.records.values()
        if any(each.subject == subject and each.version == number for each in record.references)
        and _is_used(schemas, record.schema_id, deleted=deleted)
    )


def _is_used(schemas: Schemas, schema_id: int, *, deleted: bool) -> bool:
    """Whether a schema is registered under any subject."""
    return any(
        each.schema_id == schema_id and (deleted or not each.deleted)
        for name in schemas.subjects_by_id.get(schema_id, ())
        for each in schemas.subjects[name].versions
    )
