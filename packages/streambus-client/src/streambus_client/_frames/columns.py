"""The columns of a frame: the value's fields, and then the record's metadata."""

from __future__ import annotations

import re
from array import array
from contextlib import contextmanager
from itertools import chain
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.compute as pc

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from streambus_client._types import Record, RecordColumns

METADATA = (
    "_key",
    "_partition",
    "_offset",
    "_timestamp",
    "_tombstone",
    "_headers",
    "_error",
    "_raw",
    "_outline",
)
TIMESTAMP = pa.timestamp("ms", "UTC")
CHUNK_BYTES = 2 * 1024 * 1024
CHUNK_RECORDS = 16_384
_HEADERS = pa.list_(pa.struct([("name", pa.string()), ("value", pa.binary())]))
_RESERVED = re.compile(rf"(value\.)*({'|'.join(METADATA)})")


def column_name(field: str) -> str:
    """The column of a value's field; it never collides with a metadata column."""
    return f"value.{field}" if _RESERVED.fullmatch(field) else field.replace("\0", "\u2400")


def field_name(column: str) -> str:
    """Undo the prefix of `column_name`."""
    return column.removeprefix("value.") if _RESERVED.fullmatch(column) else column


class FieldError(ValueError):
    """A value does not fit its field. Users get it as an EncodeError or a DecodeError."""

    def __init__(self, path: str, problem: object) -> None:
        super().__init__(f"field {path.removeprefix('.') or 'value'!r}: {problem}")


@contextmanager
def in_field(path: str) -> Iterator[None]:
    """Add a field's path to the errors of a conversion, unless they name an inner field."""
    try:
        yield
    except FieldError:
        raise
    except (
        ValueError,
        TypeError,
        KeyError,
        OverflowError,
        RecursionError,
        pa.ArrowException,
    ) as error:
        raise FieldError(path, error) from error


class Chunk:
    """Record batches that are converted together, because each call to Arrow has a fixed cost."""

    def __init__(self) -> None:
        self.batches: list[RecordColumns] = []
        self.keys: list[bytes | None] = []
        self.values: list[bytes | None] = []
        self.size_bytes = 0

    def add(self, batch: RecordColumns) -> None:
        """Append a batch."""
        self.batches.append(batch)
        self.keys += batch.keys
        self.values += batch.values
        headers = chain.from_iterable(chain.from_iterable(batch.headers or ()))
        self.size_bytes += sum(map(len, filter(None, chain(batch.keys, batch.values, headers))))

    def records(self) -> Iterator[Record]:
        """Iterate over the records."""
        return chain.from_iterable(batch.records() for batch in self.batches)

    def metadata(self, *, headers: bool) -> dict[str, Any]:
        """Build the columns that need no decoding."""
        partitions = array("i")
        shifts = array("q")  # offset minus row number, which is constant in a batch without gaps
        timestamps_ms: list[int] = []
        for batch in self.batches:
            offsets, row = batch.offsets, len(shifts)
            partitions += array("i", [batch.partition]) * len(offsets)
            if isinstance(offsets, range):
                shifts += array("q", [offsets[0] - row]) * len(offsets)
            else:
                shifts.extend(offset - at for at, offset in enumerate(offsets, row))
            timestamps_ms += batch.timestamps_ms
        if all(self.values):
            tombstones = pa.repeat(False, len(shifts))
        else:
            tombstones = pa.array([each is None for each in self.values], pa.bool_())
        columns = {
            "_partition": _wrap(partitions, pa.int32()),
            "_offset": pc.add(_wrap(shifts, pa.int64()), pa.arange(0, len(shifts))),
            "_timestamp": pa.array(timestamps_ms, pa.int64()).view(TIMESTAMP),
            "_tombstone": tombstones,
        }
        if headers:
            columns["_headers"] = pa.array([each.headers for each in self.records()], _HEADERS)
        return columns


def _wrap(numbers: array[int], kind: Any) -> Any:
    """Copy numbers into Arrow's memory, which other threads can free without the GIL."""
    view = pa.Array.from_buffers(kind, len(numbers), [None, pa.py_buffer(numbers)])
    return pa.concat_arrays([view])


def chunks_of(batches: Iterable[RecordColumns]) -> Iterator[Chunk]:
    """Group batches into chunks; a chunk exceeds its limits by one batch at most."""
    chunk = Chunk()
    for batch in batches:
        chunk.add(batch)
        if chunk.size_bytes >= CHUNK_BYTES or len(chunk.values) >= CHUNK_RECORDS:
            yield chunk
            chunk = Chunk()
    if chunk.batches:
        yield chunk


def adapt(batch: Any, schema: Any) -> Any:
    """Give a batch a later schema by adding nulls; None if its values must be converted again."""
    if batch.schema == schema:
        return batch
    columns = dict(zip(batch.schema.names, batch.columns, strict=True))
    adapted = []
    for field in schema:
        column = columns.get(field.name)
        if column is None or column.null_count == len(column):
            column = pa.nulls(batch.num_rows, field.type)
        if column.type != field.type:
            return None
        adapted.append(column)
    return pa.record_batch(adapted, schema=schema)
