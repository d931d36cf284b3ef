"""Converts records to and from JSON objects without loss. Performs no I/O.

Bytes that are UTF-8 are written as text, all others as ``{"base64": "..."}``.
"""

from __future__ import annotations

import base64
import json
from typing import TYPE_CHECKING

from streambus_client.errors import InputError
from streambus_client.inputs.documents import parse_json
from streambus_client.inputs.records import ParsedRecord, parse_record

if TYPE_CHECKING:
    from streambus_client._types import Record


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
    return parse_record(document)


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
