"""The operations that register and fetch schemas."""

from __future__ import annotations

from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar
from urllib.parse import quote

from streambus_client._admin.schemas import request_schemas
from streambus_client._codecs.base import Schema, SchemaCodec
from streambus_client._codecs.evolution import misread_fields, misread_shared_fields, with_outline
from streambus_client._codecs.members import lacking_members
from streambus_client._codecs.subsets import is_subset
from streambus_client._codecs.widening import follow_promotions, widen
from streambus_client._network.operations import RetryDeadline
from streambus_client.errors import (
    ClientError,
    IncompatibleSchemaError,
    SchemaNotFoundError,
    SchemaRegistryError,
)
from streambus_client.inputs.framing import frame_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from streambus_client._codecs.base import Outline
    from streambus_client._codecs.topic import OnReplace
    from streambus_client._network.operations import Operation, Session

_T = TypeVar("_T")
_INCOMPATIBLE, _INVALID = 409, 42201
_QUERY = "format=serialized&deleted=true"
_REMEDY = (
    "After a rename, stored records lose that value or cannot be decoded, so keep the former name."
    ' If the removal is intended, pass on_replace="allow" to the Topic'
)
_TRANSIENT_CODES = (42901, 50301)
"""The registry is busy, or has no controller."""


class Registration(NamedTuple):
    """How a codec writes to a subject.

    Attributes:
        frame: the schema id, as it precedes each value or fills a header.
        wider: the schema that the frame names, unless it is the codec's own.
    """

    frame: bytes
    wider: Schema | None = None


def register(
    session: Session,
    subject: str,
    codec: SchemaCodec[Any],
    deadline: float,
    on_replace: OnReplace = "warn",
) -> Operation[Registration]:
    """Find or register a codec's schema and its imports, or else a wider schema.

    Raises:
        IncompatibleSchemaError: the schema is new, breaks the subject's compatibility level, and is
            no subset of a version that is registered or can be widened.
    """

    def attempt(versions: list[int]) -> Operation[Registration]:
        try:
            frame = yield from _register_exact(
                session, subject, versions, codec, deadline, on_replace
            )
        except IncompatibleSchemaError as error:
            assert codec._schema is not None
            found = yield from _superset(
                session, subject, versions, codec._schema, codec, deadline, on_replace
            )
            if found is None:
                error.add_note(
                    "keep the former fields and members, and give new fields a default; or, once no"
                    " reader needs the old records, run:"
                    f" streambus schema config {subject} --compatibility none"
                )
                raise
            own = with_outline(codec._schema, codec._class_outline())
            _warn_of_wider(session, subject, own, found, on_replace)
            return Registration(_frame(found[0]), found[1])
        return Registration(frame)

    return _retry_while_changing(session, subject, attempt, deadline)


def find_registration(
    session: Session, subject: str, codec: SchemaCodec[Any], deadline: float
) -> Operation[tuple[Registration | None, bool]]:
    """Like `register`, for a key's codec, but change nothing in the registry.

    Returns:
        The registration, or None if no version fits; and whether the subject has any version.
    """
    own = codec._schema
    assert own is not None
    versions = yield from _list_versions(session, subject, deadline)
    if not versions:
        return None, False
    with suppress(SchemaNotFoundError):  # an import is not registered
        frame, _, _ = yield from _find_exact(session, subject, versions, codec, deadline, None)
        if frame:
            return Registration(frame), True
    found = yield from _superset(session, subject, versions, own, codec, deadline, "refuse")
    return found and Registration(_frame(found[0]), found[1]), True


def _warn_of_wider(
    session: Session, subject: str, own: Schema, found: tuple[Any, Schema], on_replace: OnReplace
) -> None:
    if on_replace != "allow":
        lost = lacking_members(own, found[1])
        session.warn(
            f"writing with the wider schema {found[0]['id']} of subject {subject!r},"
            " because the declared type cannot be a new version; consumers with this type may"
            " not read all records" + (lost and f". It lacks {lost}. {_REMEDY}")
        )


@contextmanager
def _replacing(
    session: Session, subject: str, own: Schema, earlier: dict[int, Schema], on_replace: OnReplace
) -> Iterator[None]:
    """Around the registration of a version, refuse or report the members that it replaces."""
    lost = ""
    if earlier and on_replace != "allow":
        with _parsing("the newest version"):
            lost = lacking_members(own, earlier[max(earlier)], if_replaced=True)
    problem = f"the new type of subject {subject!r} replaces {lost}. {_REMEDY}"
    if lost and on_replace == "refuse":
        raise IncompatibleSchemaError(_INCOMPATIBLE, problem)
    yield
    if lost:
        session.warn(problem)


@lru_cache(maxsize=256)
def writer_for(codec: SchemaCodec[Any], wider: Schema) -> SchemaCodec[Any]:
    """The codec that encodes for the wider schema of a `Registration`."""
    with _parsing("the subject's wider schema"):
        return codec._writer(wider)


@contextmanager
def _parsing(what: str) -> Iterator[None]:
    """Report a schema that the registry accepted, but that the client's libraries do not."""
    try:
        yield
    except Exception as error:  # fastavro's errors have no common base class
        detail = f"this client cannot interpret {what}: {error!r}"
        raise IncompatibleSchemaError(_INCOMPATIBLE, detail) from error


def _retry_while_changing(
    session: Session, subject: str, attempt: Callable[[list[int]], Operation[_T]], deadline: float
) -> Operation[_T]:
    """Run an attempt with a subject's versions. A refusal is final if they are still the same."""
    versions = yield from _list_versions(session, subject, deadline)
    while True:
        try:
            return (yield from attempt(versions))
        except IncompatibleSchemaError, SchemaNotFoundError:
            before, versions = versions, (yield from _list_versions(session, subject, deadline))
            if versions == before:
                raise


def _list_versions(session: Session, subject: str, deadline: float) -> Operation[list[int]]:
    versions: list[int] = []
    with suppress(SchemaNotFoundError):
        versions = yield from _call(session, "GET", f"{_path(subject)}/versions", None, deadline)
    return versions


def _superset(
    session: Session,
    subject: str,
    versions: list[int],
    own: Schema,
    codec: SchemaCodec[Any] | None,
    deadline: float,
    on_replace: OnReplace,
) -> Operation[tuple[dict[str, Any], Schema] | None]:
    """Return the oldest version that describes all values of a codec, or of an import.

    If there is none, this registers a widened version. A key contains its schema's id, so later
    versions must not change the choice.
    """
    outline = None if codec is None else codec._class_outline()
    path, schemas = f"{_path(subject)}/versions", []
    for number in versions:
        found = yield from _call(session, "GET", f"{path}/{number}?{_QUERY}", None, deadline)
        schemas.append((yield from _with_references(session, found, own.kind, deadline, {})))
        with _parsing(f"version {number}"):
            if len(schemas) > 1:
                own = follow_promotions(own, schemas[-2], schemas[-1])
            if is_subset(own, outline or {}, schemas[-1]):
                return found, schemas[-1]
    if on_replace == "refuse":
        return None
    numbers = yield from _versions_to_read(session, subject, versions, deadline)
    earlier = {number: schemas[versions.index(number)] for number in numbers}
    with _parsing("the subject's versions"):
        widened = widen(own, outline, list(earlier.values()), schemas)
    if widened is None:
        return None
    own = with_outline(own, outline)
    wider, outline = widened
    try:
        if codec is not None:
            _check_readable(earlier, wider, outline, codec)
        body = yield from _request_body(session, wider, deadline, on_replace)
        with _replacing(session, subject, own, earlier, on_replace):
            yield from _call(session, "POST", path, body, deadline)
    except SchemaRegistryError as error:
        if error.error_code not in (_INCOMPATIBLE, _INVALID):  # merged names can collide
            raise
        return None
    found = yield from _call(session, "POST", _path(subject), body, deadline)
    return found, (yield from fetch(session, found["id"], deadline))  # as consumers will see it


def _register_exact(
    session: Session,
    subject: str,
    versions: list[int],
    codec: SchemaCodec[Any],
    deadline: float,
    on_replace: OnReplace,
) -> Operation[bytes]:
    schema = codec._schema
    assert schema is not None
    earlier: dict[int, Schema] = {}
    if versions:
        frame, schema, earlier = yield from _find_exact(
            session, subject, versions, codec, deadline, on_replace
        )
        if frame:
            return frame
        _check_readable(earlier, schema, codec._class_outline(), codec)
    stored = _stored_form(subject, schema, codec)
    body = yield from _request_body(session, stored, deadline, on_replace)
    path = f"{_path(subject)}/versions"
    with _replacing(session, subject, stored, earlier, on_replace):
        return _frame((yield from _call(session, "POST", path, body, deadline)))


class _Search(NamedTuple):
    """The frame of a codec's schema; or else the schema to register, and the versions before it."""

    frame: bytes | None
    schema: Schema
    earlier: dict[int, Schema]


def _find_exact(
    session: Session,
    subject: str,
    versions: list[int],
    codec: SchemaCodec[Any],
    deadline: float,
    on_replace: OnReplace | None,
) -> Operation[_Search]:
    """Find a codec's own schema, in each form that a producer may have registered."""
    schema = codec._schema
    assert schema is not None
    known = [_stored_form(subject, schema, codec), schema, *codec._equivalents()]
    if frame := (yield from _find(session, subject, known, deadline, on_replace)):
        return _Search(frame, schema, {})
    earlier = yield from _earlier_schemas(session, subject, versions, schema.kind, deadline)
    if earlier and (successor := codec._successor(earlier[max(earlier)])) != schema:
        schema = successor
        known = [_stored_form(subject, schema, codec)]
        frame = yield from _find(session, subject, known, deadline, on_replace)
    return _Search(frame, schema, earlier)


def _stored_form(subject: str, schema: Schema, codec: SchemaCodec[Any]) -> Schema:
    # A key contains its schema's id, so all releases must register the same text for it.
    return with_outline(schema, None if subject.endswith("-key") else codec._class_outline())


def _earlier_schemas(
    session: Session, subject: str, versions: list[int], kind: str, deadline: float
) -> Operation[dict[int, Schema]]:
    """Fetch the versions of one format whose records a new version must read."""
    earlier = {}
    for number in versions and (yield from _versions_to_read(session, subject, versions, deadline)):
        old = yield from _fetch(session, f"{_path(subject)}/versions/{number}?{_QUERY}", deadline)
        if old.kind == kind:
            earlier[number] = old
    return earlier


def _check_readable(
    earlier: dict[int, Schema], new: Schema, outline: Outline | None, codec: SchemaCodec[Any]
) -> None:
    for number, old in earlier.items():
        with _parsing(f"version {number}"):
            problems = "; ".join(misread_fields(old, new, outline, codec._outline_of))
            if outline and not problems:
                problems = "; ".join(misread_shared_fields(old, new, outline, codec._outline_of))
        if problems:
            detail = f"the new type cannot read all records of version {number}: {problems}"
            raise IncompatibleSchemaError(_INCOMPATIBLE, detail)


def _frame(version: dict[str, Any]) -> bytes:
    return frame_of(int(version["id"]))


def _find(
    session: Session,
    subject: str,
    schemas: list[Schema],
    deadline: float,
    on_replace: OnReplace | None,
) -> Operation[bytes | None]:
    """Return the frame of the first of these schemas that the subject has."""
    for schema in dict.fromkeys(schemas):
        body = yield from _request_body(session, schema, deadline, on_replace)
        with suppress(SchemaNotFoundError):
            return _frame((yield from _call(session, "POST", _path(subject), body, deadline)))
    return None


def _versions_to_read(
    session: Session, subject: str, versions: list[int], deadline: float
) -> Operation[list[int]]:
    """Select the versions whose records a new one must read, by the subject's level."""
    path = f"/config/{quote(subject, safe='')}?defaultToGlobal=true"
    config = yield from _call(session, "GET", path, None, deadline)
    level = config.get("compatibilityLevel", "BACKWARD")
    if not level.startswith(("BACKWARD", "FULL")):
        return []
    return versions if level.endswith("TRANSITIVE") else versions[-1:]


def _request_body(
    session: Session, schema: Schema, deadline: float, on_replace: OnReplace | None
) -> Operation[dict[str, Any]]:
    """Describe a schema; register its missing imports, unless ``on_replace`` is None."""
    references = []
    for name, imported in schema.references:
        body = yield from _request_body(session, imported, deadline, on_replace)
        try:  # a lookup needs only permission to read the shared subject
            found = yield from _call(session, "POST", _path(name), body, deadline)
        except SchemaNotFoundError:
            if on_replace is None:
                raise
            attempt = partial(_register_import, session, name, imported, body, deadline, on_replace)
            found = yield from _retry_while_changing(session, name, attempt, deadline)
        references.append({"name": name, "subject": name, "version": found["version"]})
    return {"schema": schema.text, "schemaType": schema.kind, "references": references}


def _register_import(
    session: Session,
    subject: str,
    own: Schema,
    body: Any,
    deadline: float,
    on_replace: OnReplace,
    versions: list[int],
) -> Operation[Any]:
    earlier = yield from _earlier_schemas(session, subject, versions, own.kind, deadline)
    try:
        with _replacing(session, subject, own, earlier, on_replace):
            yield from _call(session, "POST", f"{_path(subject)}/versions", body, deadline)
    except IncompatibleSchemaError:
        if found := (
            yield from _superset(session, subject, versions, own, None, deadline, on_replace)
        ):
            return found[0]
        raise
    return (yield from _call(session, "POST", _path(subject), body, deadline))


def fetch(session: Session, schema_id: int, deadline: float) -> Operation[Schema]:
    """Fetch a schema, with the references that are needed to decode its records."""
    return _fetch(session, f"/schemas/ids/{schema_id}?format=serialized", deadline)


def subjects_of(session: Session, schema_id: int, deadline: float) -> Operation[list[str]]:
    """List the subjects that have, or had, a schema as one of their versions."""
    return _call(session, "GET", f"/schemas/ids/{schema_id}/subjects?deleted=true", None, deadline)


def _fetch(session: Session, path: str, deadline: float) -> Operation[Schema]:
    found = yield from _call(session, "GET", path, None, deadline)
    return (yield from _with_references(session, found, "AVRO", deadline, {}))


def _with_references(
    session: Session, found: Any, needed_for: str, deadline: float, fetched: dict[str, Schema]
) -> Operation[Schema]:
    """Convert a response to a schema; fetch its references if its kind is ``needed_for``."""
    kind, references = found.get("schemaType", "AVRO"), []
    for each in found.get("references", ()) if kind == needed_for else ():
        path = f"{_path(each['subject'])}/versions/{each['version']}?{_QUERY}"
        if path not in fetched:
            version = yield from _call(session, "GET", path, None, deadline)
            fetched[path] = yield from _with_references(session, version, kind, deadline, fetched)
        references.append((each["name"], fetched[path]))
    return Schema(kind, found["schema"], tuple(references))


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
                yield from retry.pause(error)
