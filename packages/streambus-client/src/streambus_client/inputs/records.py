"""Records as JSON objects, in the form that ``streambus consume -o jsonl`` writes."""

from __future__ import annotations

import base64
import binascii
from typing import Any, NamedTuple

_NAMES = frozenset({"topic", "partition", "offset", "timestamp_ms", "key", "value", "headers"})


class ParsedRecord(NamedTuple):
    """A record that was read from JSON. Missing fields are None."""

    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, bytes | None]]
    timestamp_ms: int | None
    partition: int | None


def parse_record(document: object) -> ParsedRecord:
    """Convert a parsed JSON object to a record, ignoring its original topic and offset.

    Raises:
        ValueError: The object is not a valid record. The message lacks a subject, so that the
            caller can prefix the record's location.
    """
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
