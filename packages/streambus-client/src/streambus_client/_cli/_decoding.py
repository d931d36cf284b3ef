"""Decodes schema-encoded keys and values to JSON through the cluster's schema registry."""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING

from streambus_client._cli._json_records import Json
from streambus_client._cli._runner import say

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from streambus_client import Admin, RecordColumns

_MARK = b"\0"
"""The magic byte before a schema's id."""
_HEAD_BYTES = 5
"""The size of a schema-encoded payload's prefix: the magic byte and the schema id."""
_UNKNOWN = "the registry has no such schema, or you may not read it"
_PIECE_BYTES = 1024 * 1024
"""The size limit of one decode request; a larger value is sent alone."""
_PIECE_COUNT = 1_000


def decoded(batches: Iterable[RecordColumns], admin: Admin) -> Iterator[RecordColumns]:
    """Decode the keys and values that start with a schema id.

    Other keys and values, and those that cannot be decoded, stay unchanged.
    """
    reported: set[str] = set()
    for columns in batches:
        found: list[bytes | None] = []
        for piece in _pieces([*columns.keys, *columns.values]):
            found += _decode(piece, admin, reported)
        count = len(columns.values)
        yield columns._replace(keys=found[:count], values=found[count:])


def _pieces(payloads: Sequence[bytes | None]) -> Iterator[list[bytes | None]]:
    """Split payloads into lists that each fit into one decode request."""
    piece: list[bytes | None] = []
    size = 0
    for each in payloads:
        size += len(each or b"")
        if piece and (size > _PIECE_BYTES or len(piece) >= _PIECE_COUNT):
            yield piece
            piece, size = [], len(each or b"")
        piece.append(each)
    yield piece


def _decode(piece: list[bytes | None], admin: Admin, reported: set[str]) -> list[bytes | None]:
    """Decode a list of payloads through the schema registry; report each problem only once."""
    if not any(each is not None and each.startswith(_MARK) for each in piece):
        return piece
    records = [
        base64.b64encode(each).decode() if each is not None and each.startswith(_MARK) else None
        for each in piece
    ]
    responses = admin.schema_registry("POST", "/decode", {"records": records})
    found = list(piece)
    for place, response in enumerate(responses):
        schema_id = int.from_bytes((piece[place] or b"")[1:_HEAD_BYTES], "big")
        if records[place] is None or not schema_id:  # may be a small 8-byte integer
            continue
        problem = _UNKNOWN if response is None else response["problem"]
        if not problem:
            found[place] = Json(response["text"].encode())
        elif problem not in reported:
            reported.add(problem)
            say(f"not decoded (schema {schema_id}): {problem}")
    return found
