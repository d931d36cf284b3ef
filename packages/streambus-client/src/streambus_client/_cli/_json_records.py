"""Records as JSON objects and back, without loss. Pure.

Bytes that are UTF-8 are written as text, all others as ``{"base64": "..."}``.
"""

from __future__ import annotations

import base64
import binascii
import json
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from streambus_client._types import Headers, Record

_NAMES = frozenset({"topic", "partition", "offset", "timestamp_ms", "key", "value", "headers"})


class ReadRecord(NamedTuple):
    """A record that was read from JSON. Missing fields are None."""

    key: bytes | None
    value: bytes | None
    headers: Headers
    timestamp_ms: int | None
    partition: int | None


def record_as_json(record: Record) -> str:
    """Write a record as a JSON object in one line."""
    thing = {
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        "timestamp_ms": record.timestamp_ms,
        "key": _written(record.key),
        "value": _written(record.value),
        "headers": [[name, _written(value)] for name, value in record.headers],
    }
    return json.dumps(thing, separators=(",", ":"), ensure_ascii=False)


def from_json(line: bytes) -> ReadRecord:
    """Read what ``record_as_json`` wrote. Topic and offset are of the place where it was.

    Raises:
        ValueError: the line is not a valid record; the message gives the reason.
    """
    try:
        thing = json.loads(line)
    except ValueError as error:  # not JSON, or not UTF-8
        raise ValueError(f"is not a JSON object: {error}") from None
    if not isinstance(thing, dict) or "value" not in thing:
        raise ValueError("is not a record as `consume -o jsonl` writes it: it has no 'value'")
    unknown = sorted(thing.keys() - _NAMES)
    if unknown:
        raise ValueError(f"has {unknown[0]!r}, which is not one of {', '.join(sorted(_NAMES))}")
    headers = thing.get("headers") or []
    try:
        pairs = [(_name(name), _read("a header", value)) for name, value in headers]
    except (TypeError, ValueError) as error:
        raise ValueError(f"has headers that are not [[name, value], ...]: {error}") from None
    return ReadRecord(
        _read("key", thing.get("key")),
        _read("value", thing["value"]),
        pairs,
        _number("timestamp_ms", thing),
        _number("partition", thing),
    )


class Json(bytes):
    """A key or value that was decoded by its schema: JSON text, written without quoting."""

    __slots__ = ()


def _written(data: bytes | None) -> object:
    if data is None:
        return None
    if isinstance(data, Json):
        return json.loads(data)
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def _read(what: str, written: Any) -> bytes | None:
    if written is None:
        return None
    if isinstance(written, str):
        return written.encode()
    if isinstance(written, dict) and written.keys() == {"base64"}:
        try:
            return base64.b64decode(written["base64"], validate=True)
        except (TypeError, binascii.Error) as error:
            raise ValueError(f"has a {what} that is not base64: {error}") from None
    raise ValueError(f'has a {what} that is neither text, null nor {{"base64": "..."}}')


def _name(name: Any) -> str:
    if not isinstance(name, str):
        raise TypeError(f"{name!r} is no name")
    return name


def _number(name: str, thing: dict[str, Any]) -> int | None:
    number = thing.get(name)
    if number is None or type(number) is int:
        return number
    raise ValueError(f"has a {name} that is no whole number")
