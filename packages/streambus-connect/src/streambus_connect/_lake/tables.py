"""Converts a flush to Arrow tables of one schema, and finds its invalid records. Pure."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import msgspec
import pyarrow as pa

from streambus_connect._lake.columns import MisfitError, completed, field_of, to_array, to_column
from streambus_connect._lake.scalars import NATIVE, Mark, mark_of, plain_doubles
from streambus_connect._rows.changes import Origin, Row, refuse, to_json
from streambus_connect._rows.reader import MALFORMED, from_json
from streambus_connect.errors import InvalidRecordError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from streambus_client import RecordColumns

_NULL = msgspec.Raw(b"null")


def _native_class(field: Any) -> type | None:
    """The class whose instances are exactly the field's valid values."""
    is_plain = field.nullable and mark_of(field) in (None, Mark.INFERRED, Mark.INTEGRAL)
    return NATIVE.get(field.type) if is_plain else None


@lru_cache(maxsize=256)
def _decoder(names: tuple[str, ...], classes: tuple[Any, ...]) -> Callable[[bytes], Any]:
    fields: list[Any] = [
        (f"f{index}", cls | None, None) if cls else (f"f{index}", msgspec.Raw, _NULL)
        for index, cls in enumerate(classes)
    ]
    rename = {f"f{index}": name for index, name in enumerate(names)}
    row = msgspec.defstruct("Row", fields, rename=rename, forbid_unknown_fields=True, gc=False)
    return msgspec.json.Decoder(row).decode


def _decode_known(batches: list[RecordColumns], kind: Any) -> Any:
    """Decode plain JSON that has only known fields, without a dict for each row; or raise."""
    if not kind.names or {"schema", "payload"}.issubset(kind.names):
        raise ValueError("the values may have an inline schema")
    classes = tuple(map(_native_class, kind))
    payloads = [value for each in batches for value in each.values if value is not None]
    rows = map(msgspec.structs.astuple, map(_decoder(tuple(kind.names), classes), payloads))
    columns = []
    for field, cls, values in zip(kind, classes, zip(*rows, strict=True), strict=True):
        if cls:
            array = pa.array(values, field.type)
            columns.append((field_of(array, field), array))
        elif field.type == pa.float64() and field.nullable and (numbers := plain_doubles(values)):
            columns.append((field, pa.array(numbers, field.type)))
        else:
            columns.append(to_column(from_json(to_json(values)), field, (field.name,)))
    fields, arrays = zip(*columns, strict=True)
    return pa.StructArray.from_arrays(arrays, fields=fields)


def to_tables(
    chunks: Sequence[Any],
    rows_of: Callable[[Any], list[tuple[Origin, Row]]],
    schema: Any,
    *,
    values_are_rows: bool = False,
    has_null_type: bool = False,
) -> tuple[Any, list[Any]]:
    """Return the extended schema, and a table for each chunk.

    Args:
        chunks: Groups of records, of which one is decoded at a time.
        rows_of: Decodes a chunk.
        schema: The stored and declared columns.
        values_are_rows: Whether chunks are batches whose JSON objects ``rows_of`` leaves unchanged.
        has_null_type: Whether the format can store a list whose items have no type yet.

    Raises:
        InvalidRecordError: Rows do not fit.
    """
    kind = pa.struct(list(schema))
    invalid: dict[Origin, str] = {}

    def bisect(rows: list[tuple[Origin, Row]]) -> list[Any]:
        nonlocal kind
        try:
            array = to_array([row for _, row in rows], kind, ())
        except (MisfitError, RecursionError) as error:
            if half := len(rows) // 2:
                return bisect(rows[:half]) + bisect(rows[half:])
            invalid[rows[0][0]] = str(error)
            return []
        kind = array.type
        return [array] if rows else []

    def convert(chunk: Any) -> list[Any]:
        nonlocal kind
        if values_are_rows:
            with suppress(MisfitError, msgspec.DecodeError, *MALFORMED):
                array = _decode_known(chunk, kind)
                kind = array.type
                return [array]
        try:
            return bisect(rows_of(chunk))
        except InvalidRecordError as error:
            invalid.update(error.records)
            return []

    parts: dict[int, list[Any]] = {}
    outdated = list(range(len(chunks)))
    while outdated:  # it ends, since types only widen
        parts |= {index: convert(chunks[index]) for index in outdated}
        refuse(invalid)
        kind = completed(kind, pa.null() if has_null_type else pa.string()) or kind
        outdated = [
            index
            for index, arrays in parts.items()
            if not all(kind.equals(each.type, check_metadata=True) for each in arrays)
        ]
    if not kind.num_fields:
        reason = "no field has had a value yet, so there is no column; declare one in columns"
        refuse({origin: reason for chunk in chunks for origin, _ in rows_of(chunk)})
    schema, to_batch = pa.schema(list(kind)), pa.RecordBatch.from_struct_array
    return schema, [pa.Table.from_batches(map(to_batch, each), schema) for each in parts.values()]
