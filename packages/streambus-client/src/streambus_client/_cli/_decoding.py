"""Decodes schema-encoded keys and values to JSON through the cluster's schema registry."""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING

from streambus_client._cli._json_records import Json
from streambus_client._cli._runner import print_message

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from streambus_client import Admin, RecordColumns

_MAGIC = b"\0"
"""The magic byte before a schema's id."""
_PREFIX_BYTES = 5
"""The size of a schema-encoded payload's prefix: the magic byte and the schema id."""
_UNKNOWN = "the registry has no such schema, or you may not read it"
_CHUNK_BYTES = 1024 * 1024
"""The size limit of one decode request; a larger value is sent alone."""
_CHUNK_COUNT = 1_000


def decode_batches(batches: Iterable[RecordColumns], admin: Admin) -> Iterator[RecordColumns]:
    """Decode the keys and values that start with a schema id.

    Other keys and values, and those that cannot be decoded, stay unchanged.
    """
    reported: set[str] = set()
    for columns in batches:
        found: list[bytes | None] = []
        for chunk in _split_chunks([*columns.keys, *columns.values]):
            found += _decode(chunk, admin, reported)
        count = len(columns.values)
        yield columns._replace(keys=found[:count], values=found[count:])


def _split_chunks(payloads: Sequence[bytes | None]) -> Iterator[list[bytes | None]]:
    """Split payloads into lists that each fit into one decode request."""
    chunk: list[bytes | None] = []
    size = 0
    for each in payloads:
        size += len(each or b"")
        if chunk and (size > _CHUNK_BYTES or len(chunk) >= _CHUNK_COUNT):
            yield chunk
            chunk, size = [], len(each or b"")
        chunk.append(each)
    yield chunk


def _decode(chunk: list[bytes | None], admin: Admin, reported: set[str]) -> list[bytes | None]:
    """Decode a list of payloads through the schema registry; report each problem only once."""
    if not any(each is not None and each.startswith(_MAGIC) for each in chunk):
        return chunk
    records = [
        base64.b64encode(each).decode() if each is not None and each.startswith(_MAGIC) else None
        for each in chunk
    ]
    responses = admin.schema_registry("POST", "/decode", {"records": records})
    found = list(chunk)
    for index, response in enumerate(responses):
        schema_id = int.from_bytes((chunk[index] or b"")[1:_PREFIX_BYTES], "big")
        if records[index] is None or not schema_id:  # may be a small 8-byte integer
            continue
        problem = _UNKNOWN if response is None else response["problem"]
        if not problem:
            found[index] = Json(response["text"].encode())
        elif problem not in reported:
            reported.add(problem)
            print_message(f"not decoded (schema {schema_id}): {problem}")
    return found
