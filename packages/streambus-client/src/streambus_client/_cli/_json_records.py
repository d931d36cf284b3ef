"""Converts records to and from JSON objects without loss. Performs no I/O.

Bytes that are UTF-8 are written as text, all others as ``{"base64": "..."}``.
"""

from __future__ import annotations

import base64
import codecs
import json
from typing import TYPE_CHECKING

from streambus_client.errors import InputError
from streambus_client.inputs.documents import parse_json
from streambus_client.inputs.exact_json import dump_json, keep_members, parse_fraction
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
        "key": encode_field(record.key),
        "value": encode_field(record.value),
        "headers": [[name, encode_field(value)] for name, value in record.headers],
    }
    return dump_json(document)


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
    try:
        return parse_record(document)
    except ValueError as error:
        raise ValueError(f"{error}; to send each line as a value, use -i json") from None


def json_value(line: bytes) -> bytes:
    """Return the JSON value of a line as it is written; empty for a blank line.

    Raises:
        ValueError: the line is not one JSON value; the message gives the reason.
    """
    value = line.lstrip().removeprefix(codecs.BOM_UTF8).strip()  # joined files have a mark each
    try:
        if value:
            parse_json(value.decode(), "it")
    except UnicodeDecodeError:
        raise ValueError("is not text in UTF-8") from None
    except InputError as error:
        command = "jq -c '.[]'" if value.startswith(b"[") else "jq -c ."
        raise ValueError(
            f"{error.problem}; write one value per line, as `{command}` does"
        ) from None
    return value


class Json(bytes):
    """A key or value that was decoded by its schema: JSON text, written without quoting."""

    __slots__ = ()


def encode_field(data: bytes | None) -> object:
    """Convert a key, a value or a header's value to its JSON form."""
    if data is None:
        return None
    if isinstance(data, Json):
        return json.loads(data, parse_float=parse_fraction, object_pairs_hook=keep_members)
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}
