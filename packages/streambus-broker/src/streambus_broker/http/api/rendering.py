"""Converts fetched batches to JSON records, holding one decoded batch at a time. Pure."""

from __future__ import annotations

import json
from bisect import bisect_left
from typing import TYPE_CHECKING, NoReturn

from streambus_broker.config.table import INT64_MAX
from streambus_client import Record, record_as_json
from streambus_client.inputs.documents import check_depth
from streambus_protocol import BatchFlags, decode_columns, iterate_batches

if TYPE_CHECKING:
    from collections.abc import Iterator

    from streambus_broker.http.api.cursor import Cursor
    from streambus_protocol import FetchedPartition, FetchPartition

_COPIES = 5  # a value is decoded, escaped, encoded and framed
_RECORD_BYTES = 100


def render_records(
    cursor: Cursor,
    wanted: FetchPartition,
    fetched: FetchedPartition,
    value_format: str,
    stop: int = INT64_MAX,
) -> Iterator[bytes]:
    """Yield each record before ``stop`` as one line of JSON, with the cursor just past it.

    The cursor also passes markers, aborted records, and the gaps that compaction leaves.

    Raises:
        ProtocolError: A batch is corrupt.
    """
    topic, partition, start, epoch, _ = wanted
    for header, batch in iterate_batches(fetched.batches):
        if header.base_offset < stop and not header.flags & BatchFlags.CONTROL:
            columns = decode_columns(batch)
            offsets, times_ms, keys = columns.offsets, columns.timestamps_ms, columns.keys
            for at in range(bisect_left(offsets, start), bisect_left(offsets, stop)):
                content = (keys[at] if keys else None, columns.values[at], columns.headers(at))
                record = Record(topic, partition, offsets[at], times_ms[at], *content)
                text = render_record(record, value_format)
                cursor.advance(partition, offsets[at] + 1, epoch)
                yield text
        cursor.advance(partition, min(header.next_offset, stop), epoch)
    cursor.advance(partition, min(fetched.next_offset, stop), epoch)


def render_record(record: Record, value_format: str) -> bytes:
    """Convert a record to one line of JSON."""
    text = _with_json_value(record) if value_format == "json" else record_as_json(record)
    return text.encode(errors="backslashreplace")


def record_bytes(record: Record) -> int:
    """Estimate the memory that `render_record` and its caller hold for a record."""
    header_bytes = sum(len(name) + len(value or b"") for name, value in record.headers)
    return _COPIES * (len(record.key or b"") + len(record.value or b"") + header_bytes)


def take(items: Iterator[bytes], bytes_max: int, count_max: int = INT64_MAX) -> list[bytes]:
    """Take items until they reach one of the limits; the last item may pass ``bytes_max``."""
    taken = []
    for item in items:
        taken.append(item)
        bytes_max -= len(item)
        if bytes_max <= 0 or len(taken) >= count_max:
            break
    return taken


def decoded_bytes_max(batches: bytes) -> int:
    """An upper bound of the batches' size after decompression."""
    return INT64_MAX if any(each.codec for each, _ in iterate_batches(batches)) else len(batches)


def rendering_bytes(batches: bytes) -> int:
    """Estimate the memory that `render_records` and its caller hold for these batches."""
    sizes = (
        _COPIES * each.columns_length + _RECORD_BYTES * each.record_count
        for each, _ in iterate_batches(batches)
    )
    return 2 * len(batches) + max(sizes, default=0)


def _with_json_value(record: Record) -> str:
    """Embed a JSON value as it is stored, so that its numbers keep every digit."""
    try:
        text = (record.value or b"").decode()
        check_depth(json.loads(text, parse_constant=_reject), "the value")
    except ValueError, RecursionError:
        return record_as_json(record)
    line = text.replace("\r", " ").replace("\n", " ")  # in JSON, both occur only as whitespace
    envelope = record_as_json(record._replace(value=None))
    return envelope.replace(',"value":null,', f',"value":{{"json":{line}}},', 1)


def _reject(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not JSON")
