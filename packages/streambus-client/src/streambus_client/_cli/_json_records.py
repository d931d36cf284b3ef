"""Converts records to and from JSON objects without loss. Performs no I/O.

Bytes that are UTF-8 are written as text, all others as ``{"base64": "..."}``.
"""

from __future__ import annotations

import base64
import binascii
import json
from typing import TYPE_CHECKING, Any, NamedTuple

from streambus_client.errors import InputError
from streambus_client.inputs.documents import parse_json

if TYPE_CHECKING:
    from streambus_client._types import Headers, Record

_NAMES = frozenset({"topic", "partition", "offset", "timestamp_ms", "key", "value", "headers"})


class ParsedRecord(NamedTuple):
    """A record that was read from JSON. Missing fields are None."""

    key: bytes | None
    value: bytes | None
    headers: Headers
    timestamp_ms: int | None
    partition: int | None


def record_as_json(record: Record) -> str:
    """Write a record as a JSON object in one line."""
    document = {
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        "timestamp_ms": record.timestamp_ms,
        "key": _encode_field(record.key),
        "value": _encode_field(record.value),
        "headers": [[name, _encode_field(value)] for name, value in record.headers],
    }
    return json.dumps(document, separators=(",", ":"), ensure_ascii=False)


def from_json(line: bytes) -> ParsedRecord:
    """Parse the output of ``record_as_json``, ignoring the original topic and offset.

    Raises:
        ValueError: the line is not a valid record; the message gives the reason.
    """
    try:
        document = parse_json(line.decode(), "it")
    except UnicodeDecodeError:
        raise ValueError("is not a JSON object: it is not text in UTF-8") from None
    except InputError as error:
        raise ValueError(f"is not a JSON object: {error}") from None
    if isinstance(document, list):
        raise ValueError("is a JSON array; write one object per line, as `jq -c '.[]'` does")
    if not isinstance(document, dict) or "value" not in document:
        raise ValueError("is not a record as `consume -o jsonl` writes it: it has no 'value'")
    unknown = sorted(document.keys() - _NAMES)
    if unknown:
        raise ValueError(f"has {unknown[0]!r}, which is not one of {', '.join(sorted(_NAMES))}")
    try:
        pairs = [
            (_name(name), _decode_field("header", value)) for name, value in _header_pairs(document)
        ]
    except (TypeError, ValueError) as error:
        forms = "[[name, value], ...] or {name: value, ...}"
        raise ValueError(f"has headers that are not {forms}: {error}") from None
    return ParsedRecord(
        _decode_field("key", document.get("key")),
        _decode_field("value", document["value"]),
        pairs,
        _number("timestamp_ms", document),
        _number("partition", document),
    )


class Json(bytes):
    """A key or value that was decoded by its schema: JSON text, written without quoting."""

    __slots__ = ()


def _encode_field(data: bytes | None) -> object:
    if data is None:
        return None
    if isinstance(data, Json):
        return json.loads(data)
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def _decode_field(what: str, encoded: Any) -> bytes | None:
    if encoded is None:
        return None
    if isinstance(encoded, str):
        try:
            return encoded.encode()
        except UnicodeEncodeError:
            raise ValueError(f"has a {what} with an unpaired surrogate escape") from None
    if isinstance(encoded, dict) and encoded.keys() == {"base64"}:
        try:
            return base64.b64decode(encoded["base64"], validate=True)
        except (TypeError, binascii.Error) as error:
            raise ValueError(f"has a {what} that is not base64: {error}") from None
    raise ValueError(f'has a {what} that is neither text, null nor {{"base64": "..."}}')


def _header_pairs(document: dict[str, Any]) -> list[tuple[Any, Any]]:
    """List a record's headers: from an object, from pairs, or from objects with key and value."""
    headers = document.get("headers") or []
    if isinstance(headers, dict):
        return list(headers.items())
    pairs = []
    for header in headers if isinstance(headers, list) else [headers]:
        match header:
            case [name, value]:
                pairs.append((name, value))
            case {"key": name, "value": value} | {"name": name, "value": value} if len(header) == 2:
                pairs.append((name, value))
            case _:
                raise TypeError(f"{header!r:.60} is not a name with a value")
    return pairs


def _name(name: Any) -> str:
    if not isinstance(name, str):
        raise TypeError(f"{name!r:.60} is not a name")
    name.encode()  # refuses an unpaired surrogate
    return name


def _number(name: str, document: dict[str, Any]) -> int | None:
    number = document.get(name)
    if number is None or type(number) is int:
        return number
    raise ValueError(f"has a {name} that is not an integer")
