"""The calls of Confluent's REST API, without HTTP: method and path in, status and JSON out.

Source: docs.confluent.io, "Schema Registry API Reference", and what clients of Python, Go and Java
send. Unknown fields of a schema are ignored, as in Confluent's registry; unknown fields in a
``/config`` request are rejected.
"""

from __future__ import annotations

import base64
import binascii
import json
import math
from typing import TYPE_CHECKING, Any

from streambus_broker.errors import SchemaError
from streambus_broker.schemas import changes, contents
from streambus_broker.schemas.contents import KINDS, LATEST, read_sent
from streambus_broker.schemas.permissions import FORBIDDEN, Permissions
from streambus_broker.schemas.registry import Author
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from streambus_broker.controller.commands import ChangeSchemas
    from streambus_broker.controller.schemas import SchemaRecord, Schemas, VersionRecord
    from streambus_broker.schemas.contents import Sent
    from streambus_broker.schemas.registry import Registry
    from streambus_broker.security.principal import Principal

ROOTS = ("subjects", "schemas", "config", "mode", "compatibility", "contexts", "decode")
"""The first segments of the registry's paths."""
_LISTED_MAX = 10_000
_MISSING = range(40401, 40500)
"""Confluent's codes for a subject, version, schema or rule that is not there."""


class Ask(NamedTuple):
    """One request.

    Attributes:
        method: ``GET``, ``POST``, ``PUT`` or ``DELETE``.
        path: The decoded path segments.
        query: The parameters of the query string, in order; a name may be repeated.
        body: The raw request body.
        caller: The caller; None on a broker without authentication.
        address: The caller's address.
        pay: Counts one change against the caller's quota, and may wait.
    """

    method: str
    path: tuple[str, ...]
    query: Sequence[tuple[str, str]]
    body: bytes
    caller: Principal | None
    address: str
    pay: Callable[[], Awaitable[None]]


class Answer(NamedTuple):
    """The response to a request.

    Attributes:
        status: The HTTP status code.
        body: A JSON-serializable value.
    """

    status: int
    body: Any


async def handle_request(registry: Registry, ask: Ask) -> Answer:
    """Handle a request, converting errors to error responses."""
    try:
        body = await _Call(registry, ask).run()
    except SchemaError as error:
        audit = registry.node.server.audit
        if error.code == FORBIDDEN and audit is not None:
            what = f"schemas {ask.method.lower()} {'/'.join(ask.path[:3]):.300}"
            audit.note("refusal", ask.caller, ask.address, what)
        return Answer(error.status, {"error_code": error.code, "message": error.detail})
    return Answer(200, body)


class _Call:
    """Handles one REST request, with a method for each endpoint."""

    def __init__(self, registry: Registry, ask: Ask) -> None:
        self._registry = registry
        self._ask = ask
        self._query = dict(ask.query)
        self._permissions = Permissions(registry.node.state, ask.caller)
        self._doubt = registry.doubt()

    async def run(self) -> Any:
        """Serve the request, refreshing stale metadata before returning a not-found error.

        A permission error can be stale too, because access to a schema id depends on the subjects
        that it is registered under.
        """
        ask, registry = self._ask, self._registry
        if ask.method not in ("GET", "POST", "PUT", "DELETE"):
            raise SchemaError(405, f"HTTP 405: {ask.method:.20} is not supported by this registry")
        is_by_id = ask.method == "GET" and ask.path[:2] == ("schemas", "ids")  # ids never change
        lists_subjects = ask.path[3:] in (("subjects",), ("versions",))  # but their subjects do
        is_current = (lists_subjects or not is_by_id) and await registry.refresh()
        try:
            return await self._route()
        except SchemaError as error:
            if is_current or not (_is_missing(error) or (is_by_id and error.code == FORBIDDEN)):
                raise
        if not await registry.refresh(patient=True):
            detail = (
                "this broker may be behind, and cannot reach the controller: retry,"
                " or use another broker"
            )
            raise SchemaError(50301, detail)
        return await self._route()

    async def _route(self) -> Any:
        """Find the method that serves the path, and call it."""
        ask = self._ask
        match ask.method, ask.path:
            case "GET", ("schemas", "types"):
                return list(KINDS)
            case "GET", ("contexts",):
                return ["."]
            case "GET", ("schemas",):
                return self._schemas()
            case "GET", ("schemas", "ids", schema_id, *part) if len(part) <= 1:
                return await self._by_id(_number(schema_id, contents.NO_SCHEMA), "".join(part))
            case "GET", ("subjects",):
                return self._page(self._subjects())
            case method, ("subjects", subject, *rest):
                return await self._subject(method, subject, tuple(rest))
            case "POST", ("compatibility", "subjects", subject, "versions", *version) if (
                len(version) <= 1
            ):
                return await self._compatibility(subject, "".join(version))
            case method, ("config" | "mode" as kind, *subject) if len(subject) <= 1:
                return await self._rules(method, kind, "".join(subject) or None)
            case "POST", ("decode",):
                return await self._decode()
        raise SchemaError(
            404, f"HTTP 404: {ask.method} /{'/'.join(ask.path):.300} is not a known endpoint"
        )

    async def _subject(self, method: str, subject: str, rest: tuple[str, ...]) -> Any:
        """Serve the paths below ``/subjects/{subject}``."""
        match method, rest:
            case "POST", ():
                return await self._look_up(subject)
            case "DELETE", ():
                return await self._delete(subject, None)
            case "GET", ("versions",):
                return self._versions(subject)
            case "POST", ("versions",):
                return await self._register(subject)
            case "GET", ("metadata",):
                return await self._by_metadata(subject)
            case "GET", ("versions", version, *part) if len(part) <= 1:
                return await self._version(subject, version, "".join(part))
            case "DELETE", ("versions", version):
                return await self._delete(subject, _version(version))
        raise SchemaError(
            404, f"HTTP 404: {method} /subjects/…/{'/'.join(rest):.300} is not a known endpoint"
        )

    # --- reading ---------------------------------------------------------------------------------

    def _subjects(self) -> list[str]:
        prefix = self._query.get("subjectPrefix", "").removeprefix(":*:")
        hidden, only = self._flag("deleted"), self._flag("deletedOnly")
        return sorted(
            name
            for name, each in self._registry.schemas.subjects.items()
            if each.versions
            and name.startswith(prefix)
            and (not each.live_versions if only else hidden or each.live_versions)
            and self._permissions.may("describe", name)
        )

    def _schemas(self) -> list[dict[str, Any]]:
        schemas, found = self._registry.schemas, []
        for name in self._subjects():
            subject = schemas.subjects[name]
            versions = subject.versions if self._flag("deleted") else subject.live_versions
            chosen = versions[-1:] if self._flag("latestOnly") else versions
            found += [self._shown(name, each) for each in chosen]
        return self._page(found)

    def _page(self, found: list[Any]) -> list[Any]:
        try:
            first, count = (int(self._query.get(key) or -1) for key in ("offset", "limit"))
        except ValueError as error:
            raise SchemaError(400, "offset and limit must be integers") from error
        found = found[max(first, 0) :]
        return found[:count] if count >= 0 else found

    def _versions(self, subject: str) -> list[int]:
        self._permissions.check("describe", subject)
        hidden, only = self._flag("deleted"), self._flag("deletedOnly")
        found = contents.find_subject(self._registry.schemas, subject, deleted=hidden or only)
        return [
            each.number for each in found.versions
            if (each.deleted if only else hidden or not each.deleted)
        ]  # fmt: skip

    async def _version(self, subject: str, version: str, part: str) -> Any:
        self._permissions.check("describe", subject)
        schemas, number = self._registry.schemas, _version(version)
        hidden = self._flag("deleted") or part == "referencedby"
        found = contents.find_version(schemas, subject, number, deleted=hidden)
        if part == "referencedby":
            return contents.referring(schemas, subject, found.number, deleted=False)
        if part == "schema":
            return Text(schemas.records[found.schema_id].text)
        if part:
            raise SchemaError(404, f"HTTP 404: …/{part:.100} is not a known endpoint")
        return await self._formatted(self._shown(subject, found), schemas.records[found.schema_id])

    async def _by_metadata(self, subject: str) -> Any:
        """Get the newest version whose metadata matches every ``key=…&value=…`` query pair."""
        self._permissions.check("describe", subject)
        keys, values = (
            [text for name, text in self._ask.query if name == part] for part in ("key", "value")
        )
        if len(keys) != len(values):
            raise SchemaError(400, "each key needs a value")
        schemas, wanted = self._registry.schemas, dict(zip(keys, values, strict=True))
        found = contents.find_by_metadata(schemas, subject, wanted, deleted=self._flag("deleted"))
        return await self._formatted(self._shown(subject, found), schemas.records[found.schema_id])

    async def _by_id(self, schema_id: int, part: str) -> Any:
        schemas = self._registry.schemas
        record = contents.record_of(schemas, schema_id)
        if not self._permissions.may_read(schemas, schema_id):
            assert self._ask.caller is not None
            name = self._ask.caller.name
            # The subject is not named: ids are easy to guess, and subjects are named after topics.
            detail = f"{name} may not read schema {schema_id}: `streambus grant {name} read TOPIC`"
            raise SchemaError(FORBIDDEN, detail)
        uses = [
            (name, each.number)
            for name in sorted(schemas.uses.get(schema_id, ()))
            for each in schemas.subjects[name].versions
            if each.schema_id == schema_id
            and (self._flag("deleted") or not each.deleted)
            and self._permissions.may("describe", name)
        ]
        if part == "subjects":
            return self._page(list(dict.fromkeys(name for name, _ in uses)))
        if part == "versions":
            return self._page([{"subject": name, "version": number} for name, number in uses])
        if part == "schema":
            return Text(record.text)
        if part:
            raise SchemaError(404, f"HTTP 404: …/{part:.100} is not a known endpoint")
        return await self._formatted(_described(record), record)

    async def _formatted(self, shown: dict[str, Any], record: SchemaRecord) -> dict[str, Any]:
        if self._query.get("format") == "serialized":
            shown["schema"] = await self._registry.serialized(record)
        return shown

    def _shown(self, subject: str, version: VersionRecord) -> dict[str, Any]:
        record = self._registry.schemas.records[version.schema_id]
        where = {"subject": subject, "version": version.number, "id": version.schema_id}
        return where | _described(record)

    async def _look_up(self, subject: str) -> dict[str, Any]:
        self._permissions.check("describe", subject)
        schemas, hidden = self._registry.schemas, self._flag("deleted")
        contents.find_subject(schemas, subject, deleted=hidden)
        found = await self._registry.look_up(subject, self._sent(), deleted=hidden)
        if found is None:
            raise SchemaError(contents.NO_SCHEMA, "Schema not found")
        return self._shown(subject, found)

    async def _compatibility(self, subject: str, version: str) -> dict[str, Any]:
        self._permissions.check("describe", subject)
        registry, schemas = self._registry, self._registry.schemas
        new = await registry.read(self._sent())
        new.check_new()
        rule = changes.rule_of(schemas, subject)
        if version:
            earlier = [contents.find_version(schemas, subject, _version(version))]
        else:
            earlier = list(changes.earlier(schemas, subject))
        pairs = [(each.number, each.schema_id) for each in earlier]
        found = await registry.differences(new.sent, pairs, rule)
        body: dict[str, Any] = {"is_compatible": not found}
        return body | ({"messages": found} if self._flag("verbose") else {})

    async def _decode(self) -> list[Any]:
        """Decode ``{"records": [base64, …]}``; a StreamBus extension of the API."""
        records = self._body().get("records")
        if not isinstance(records, list) or len(records) > _LISTED_MAX:
            raise SchemaError(
                400, f"records must be a list of up to {_LISTED_MAX:,} base64 strings"
            )
        try:
            payloads = [None if each is None else base64.b64decode(each) for each in records]
        except (binascii.Error, TypeError, ValueError) as error:
            raise SchemaError(400, f"records: invalid base64: {error}") from error
        found = await self._registry.decode(payloads, self._permissions)
        return [None if each is None else each._asdict() for each in found]

    # --- changing --------------------------------------------------------------------------------

    async def _register(self, subject: str) -> dict[str, int]:
        self._permissions.check("write", subject)
        sent = self._sent()
        if sent.schema_id:  # ids are global: importing the highest would exhaust them
            self._permissions.check_all("operate")
        author = self._author("register_schema", subject=subject, type=sent.kind)
        return {"id": await self._registry.register(author, subject, sent)}

    async def _delete(self, subject: str, version: int | None) -> Any:
        self._permissions.check("manage", subject)
        permanent = self._flag("permanent")
        author = self._author("delete_schema", subject=subject, version=version, for_good=permanent)

        def decide(schemas: Schemas) -> tuple[ChangeSchemas, Any]:
            if version is None:
                return changes.delete_subject(schemas, subject, permanent=permanent)
            return changes.delete_version(schemas, subject, version, permanent=permanent)

        return await self._registry.change(author, decide)

    async def _rules(self, method: str, kind: str, subject: str | None) -> dict[str, str]:
        """Handle a ``/config`` or ``/mode`` request, globally or for one subject."""
        if method == "GET":
            if subject is not None:
                self._permissions.check("describe", subject)
                if not self._own(kind, subject) and not self._flag("defaultToGlobal"):
                    raise _no_rule(kind, subject)
            return self._effective(kind, subject)
        if subject is None:
            self._permissions.check_all("operate")
        else:
            self._permissions.check("manage", subject)
        before, wanted, force = self._effective(kind, subject), "", self._flag("force")
        key = "compatibility" if kind == "config" else "mode"
        if method == "PUT":
            wanted = self._said(key)
        elif method != "DELETE":
            raise SchemaError(405, f"HTTP 405: {method} /{kind} is not a known endpoint")
        elif subject is not None and not self._own(kind, subject):
            raise _no_rule(kind, subject)

        def decide(schemas: Schemas) -> tuple[ChangeSchemas, None]:
            if kind == "config":
                return changes.set_rule(schemas, subject, wanted), None
            return changes.set_mode(schemas, subject, wanted, force=force), None

        about = {"subject": subject or "*", "before": before, "wanted": wanted}
        await self._registry.change(self._author(f"set_schema_{key}", **about), decide)
        return before if method == "DELETE" else {key: wanted}

    def _author(self, what: str, **about: object) -> Author:
        return Author(self._ask.caller, self._ask.address, what, about, self._ask.pay, self._doubt)

    def _said(self, key: str) -> str:
        body = self._body()
        if key == "compatibility":
            _check_config(body)
        found = body.get(key)
        if not isinstance(found, str) or not found:
            code = 42203 if key == "compatibility" else 42204
            raise SchemaError(code, f"{key} is missing: pass it as a string")
        return found.upper()

    def _own(self, kind: str, subject: str) -> str:
        record = self._registry.schemas.subjects.get(subject)
        if record is None:
            return ""
        return record.compatibility if kind == "config" else record.mode

    def _effective(self, kind: str, subject: str | None) -> dict[str, str]:
        """The effective compatibility level or mode, globally or for one subject."""
        schemas = self._registry.schemas
        own = "" if subject is None else self._own(kind, subject)
        if kind == "config":
            return {"compatibilityLevel": own or schemas.compatibility}
        return {"mode": own or schemas.mode}

    # --- the request -----------------------------------------------------------------------------

    def _flag(self, name: str) -> bool:
        return self._query.get(name, "").lower() == "true"

    def _sent(self) -> Sent:
        """Parse the request's schema, and check that the caller may read its references.

        The check is needed because an error message may quote the referenced schemas.

        Raises:
            SchemaError: The schema is invalid, or the caller may not read a referenced subject.
        """
        sent = read_sent(self._body())
        for each in sent.references:
            self._permissions.check("describe", each.subject)
        return sent

    def _body(self) -> dict[str, Any]:
        try:
            found = _decode_json(self._ask.body.decode().removeprefix("\N{BYTE ORDER MARK}"))
        except (ValueError, RecursionError) as error:
            raise SchemaError(400, f"the request is not valid JSON: {error}") from error
        if not isinstance(found, dict):
            raise SchemaError(400, "the request is not a JSON object")
        if b"\\ud" in self._ask.body.lower():  # a lone surrogate can only appear as an escape
            try:
                json.dumps(found, ensure_ascii=False).encode()
            except UnicodeEncodeError as error:
                half = error.object[error.start]
                detail = f"the request has a lone surrogate, {half!a}, which UTF-8 cannot encode"
                raise SchemaError(400, detail) from error
        return found


class Text(str):
    """A schema's text that is sent verbatim as the response body."""

    __slots__ = ()


def _is_missing(error: BaseException | None) -> bool:
    """Whether an error, or its cause, is a not-found error."""
    return isinstance(error, SchemaError) and (
        error.code in _MISSING or _is_missing(error.__cause__)
    )


def _described(record: SchemaRecord) -> dict[str, Any]:
    """Convert a schema to its JSON form in the REST API, omitting default values."""
    shown: dict[str, Any] = {"schema": record.text}
    if record.kind != "AVRO":
        shown["schemaType"] = record.kind
    if record.references:
        shown["references"] = [each._asdict() for each in record.references]
    return shown | (json.loads(record.more) if record.more else {})


def _finite(text: str) -> float:
    """Parse a float, rejecting ``NaN`` and ``1e999``, which a JSON response cannot hold."""
    if not math.isfinite(number := float(text)):
        raise ValueError(f"{text:.60} is not a finite number")
    return number


_decode_json = json.JSONDecoder(parse_float=_finite, parse_constant=_finite).decode


def _check_config(body: dict[str, Any]) -> None:
    """Reject a ``/config`` request that sets a field which this registry does not support.

    Fields with false or empty values are ignored. ``compatibilityLevel`` is also allowed, because
    clients copy it from a response into their next request.

    Raises:
        SchemaError: The request sets an unsupported field.
    """
    known = ("compatibility", "compatibilityLevel")
    if refused := sorted(key for key, value in body.items() if value and key not in known):
        detail = f"{', '.join(refused):.300}: not supported; only compatibility can be configured"
        raise SchemaError(42203, detail)


def _no_rule(kind: str, subject: str) -> SchemaError:
    if kind == "config":
        detail = f"Subject '{subject}' does not have subject-level compatibility configured"
        return SchemaError(40408, detail)
    detail = f"Subject '{subject}' does not have subject-level mode configured"
    return SchemaError(40409, detail)


def _version(text: str) -> int:
    if text in ("latest", "-1"):
        return LATEST
    return _number(text, contents.INVALID_VERSION)


def _number(text: str, code: int) -> int:
    if text.isascii() and text.isdigit() and 0 < int(text[:11]) < 2**31:
        return int(text[:11])
    detail = f"{text!r:.60} is not a number from 1 to 2,147,483,647"
    if code == contents.INVALID_VERSION:
        detail += ', nor "latest"'
    raise SchemaError(code, detail)
