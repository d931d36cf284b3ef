"""Writes the rows of a frame as records."""

from __future__ import annotations

import json
import logging
import re
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from streambus_client._arguments import topic_name
from streambus_client._codecs.topic import unwrap
from streambus_client._frames.branches import Branches
from streambus_client._frames.builders import builder_for, needs_decimals
from streambus_client._frames.cells import Cells
from streambus_client._frames.columns import (
    METADATA,
    TIMESTAMP,
    FieldError,
    field_name,
    in_field,
)
from streambus_client._frames.outlines import restore, restore_names
from streambus_client._frames.scan import Scan
from streambus_client._frames.shapes import TEXT, UNSEEN
from streambus_client._frames.sources import from_batches, is_instance, open_frame
from streambus_client._frames.text import parse_number, to_json, to_text
from streambus_client._frames.typed_values import declared_shape
from streambus_client._typed.unset import restore_unset, tracks_unset
from streambus_client.errors import ClientError, EncodeError, InvalidArgumentError
from streambus_client.inputs.framing import without_frames
from streambus_client.runtime.retention import RetentionCheck

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from streambus_client._blocking._producer import Producer
    from streambus_client._codecs.base import Codec
    from streambus_client._codecs.topic import Topic

_log = logging.getLogger("streambus_client")
_SLICE_ROWS = 8192
_JOINED_OUTLINE = re.compile(r"_outline_(right|x|y|\d+)")
"""As a field, a join's second outline would publish the names and digits of dropped columns."""


def write_frame(producer: Producer, topic: Any, frame: Any, key: str | None) -> int:
    """Write every row, and return their number once all are acknowledged."""
    is_copy = isinstance(frame, Scan)
    opened = nullcontext(from_batches(*frame.for_copy())) if is_copy else open_frame(frame)
    try:
        with opened as (names, batches):
            rows = _RowConverter(topic, names, key, is_pandas=is_instance(frame, "pandas"))
            producer.partition_count(topic)  # a missing topic is an error even without rows
            return _write_rows(producer, topic, batches, rows)
    except FieldError as error:
        raise EncodeError("frame", f"has a column that cannot be converted: {error}") from error


def _write_rows(
    producer: Producer, topic: Any, batches: Iterable[tuple[int, list[Any]]], rows: _RowConverter
) -> int:
    count = 0
    retention = RetentionCheck(topic_name(topic), producer._fetch_settings, _log.warning)
    for size, columns in batches:
        for start in range(0, size, _SLICE_ROWS):
            try:
                for row in rows.to_dicts(columns, start, min(start + _SLICE_ROWS, size)):
                    producer.submit(topic, **rows.convert(row))
                    count += 1
                    retention.check(row.get("_timestamp"))
            except ClientError as error:
                producer.flush()
                error.add_note(f"writing stopped at row {count}; the earlier rows are written")
                raise
            producer.flush()  # for each slice, to stop soon after a failure
    return count


class _RowConverter:
    """Converts rows to the arguments of ``submit``."""

    def __init__(
        self, topic: str | Topic[Any, Any], names: list[str], key: str | None, *, is_pandas: bool
    ) -> None:
        if len(set(names)) < len(names):
            raise InvalidArgumentError("frame", f"has columns with the same name: {names}")
        if key is not None and key not in names:
            raise InvalidArgumentError("key", f"is {key!r}; use one of the columns {names}")
        if joined := list(filter(_JOINED_OUTLINE.fullmatch, names)):
            raise InvalidArgumentError("frame", f"has {joined} from a join; keep only one _outline")
        self._names, self._is_json = names, isinstance(topic, str)
        self._key_outline = "int" if is_pandas else 0  # one null turns its integers into floats
        self._cells = self._key_cells = Cells(is_json=True)
        self._has_fields, self._is_undeclared = True, False
        self._branches = Branches()
        self._key = key or "_key"
        self._fields = {name: field_name(name) for name in names if name not in METADATA}
        self._build_key: Callable[[Any], Any] = _text_key
        self._build_value: Callable[[Any], Any] = _json_value
        self._unset_codec: Codec[Any] | None = None
        if not isinstance(topic, str):
            self._use_types(topic)
            if tracks_unset(unwrap(topic._value)[0]):
                self._unset_codec = topic._value

    def _use_types(self, topic: Topic[Any, Any]) -> None:
        if declared_shape(topic._key) not in ("bytes", TEXT):
            self._build_key = builder_for(topic._key)
            self._key_cells = Cells(is_json=False, keeps_decimals=needs_decimals(topic._key))
        self._cells = Cells(is_json=False, keeps_decimals=needs_decimals(topic._value))
        self._branches = Branches(topic._value, topic._key)
        shape, build = declared_shape(topic._value), builder_for(topic._value)
        if isinstance(shape, dict):
            accepted, self._build_value = list(shape or self._fields.values()), build
        elif "value" in self._fields and (
            isinstance(shape, str) or not self._fields.keys() - {"value", self._key}
        ):
            accepted, self._build_value = ["value"], build
            self._has_fields, self._is_undeclared = False, shape == UNSEEN
        elif isinstance(shape, str):
            raise InvalidArgumentError("frame", f'needs a column "value" for {topic!r}')
        else:
            accepted, self._build_value = list(self._fields.values()), build
        if self._fields.get(self._key) not in accepted:
            self._fields.pop(self._key, None)
        if extra := [name for name, field in self._fields.items() if field not in accepted]:
            raise InvalidArgumentError("frame", f"has columns that {topic!r} cannot hold: {extra}")

    def to_dicts(self, columns: list[Any], start: int, stop: int) -> list[dict[str, Any]]:
        """Convert a slice of the columns to rows, with the keys under ``_key``."""
        sliced = {name: each[start:stop] for name, each in zip(self._names, columns, strict=True)}
        cells = {}
        try:
            if self._key in sliced:
                cells["_key"] = self._key_cells.of(sliced[self._key], self._key)
            if "_timestamp" in sliced:
                cells["_timestamp"] = _timestamps_ms(sliced["_timestamp"])
            for name in (*self._fields, "_headers", "_tombstone", "_error", "_outline"):
                if name in sliced:
                    cells[name] = self._cells.of(sliced[name], name)
        except FieldError as error:
            raise EncodeError("frame", f"has a value that cannot be converted: {error}") from error
        if not all(isinstance(each, bool | None) for each in cells.get("_tombstone", ())):
            raise InvalidArgumentError("frame", "must have booleans in the column _tombstone")
        rows = zip(*cells.values(), strict=True) if cells else [()] * (stop - start)
        return [dict(zip(cells, row, strict=True)) for row in rows]

    def convert(self, row: dict[str, Any]) -> dict[str, Any]:
        if row.get("_error") is not None:
            raise EncodeError("frame", "has a row with an _error; filter or repair such rows")
        try:
            value, key = self._restore(row)
            headers = [(each["name"], each["value"]) for each in row.get("_headers") or ()]
            if headers and self._is_json:  # a typed topic's producer replaces the frames itself
                headers = without_frames(
                    headers, ["value"] if type(key) is bytes else ["key", "value"]
                )
            value = None if row.get("_tombstone") else _unless_null(self._build_value, value)
            if headers and value is not None and self._unset_codec is not None:
                restore_unset(value, self._unset_codec.encode(value), headers)
            return {
                "value": value,
                "key": self._convert_key(key),
                "headers": headers or None,
                "timestamp_ms": row.get("_timestamp"),
            }
        except Exception as error:  # the libraries' validation errors have no common base class
            raise EncodeError("frame", f"has a row that cannot be encoded: {error}") from error

    def _restore(self, row: dict[str, Any]) -> tuple[Any, Any]:
        """Return the plain value and key of a row."""
        fields = {field: row[name] for name, field in self._fields.items()}
        if row.get("_outline") is None:
            return fields if self._has_fields else fields["value"], row.get("_key")
        with in_field("_outline"):
            outline, key_outline, *marks = json.loads(row["_outline"])
        key = restore(row.get("_key"), key_outline if self._key == "_key" else 0)
        if isinstance(outline, dict):
            restore_names(fields, outline)
        if "value" in fields and isinstance(
            outline, list | str
        ):  # one column holds the whole value
            fields["value"] = restore(fields["value"], outline)
            if self._has_fields and isinstance(fields["value"], dict):
                fields = fields.pop("value") | fields
        else:
            fields = restore(fields, outline)
        is_object = self._has_fields or (self._is_undeclared and isinstance(outline, dict))
        plain = [fields if is_object else fields.get("value"), key]
        self._branches.build(plain, marks)
        return plain[0], plain[1]

    def _convert_key(self, key: Any) -> Any:
        try:
            return _unless_null(self._build_key, restore(key, self._key_outline))
        except Exception as error:
            raise FieldError(self._key, error) from error


def _timestamps_ms(column: Any) -> list[int | None]:
    with in_field("_timestamp"):
        array = pa.array(column, from_pandas=True) if isinstance(column, list) else column
        return list(array.cast(TIMESTAMP, safe=False).cast(pa.int64()).to_pylist())


def _unless_null(build: Callable[[Any], Any], value: Any) -> Any:
    return None if value is None else build(value)


def _text_key(key: Any) -> str | bytes:
    if isinstance(key, str | bytes):
        return key
    return to_text(key)


def _json_value(fields: dict[str, Any]) -> bytes:
    try:
        text = to_json(fields)
        if "NaN" in text or "Infinity" in text:  # JSON lacks them; polars and pandas write null too
            text = to_json(
                json.loads(text, parse_float=parse_number, parse_constant=lambda _: None)
            )
        return text.encode()
    except TypeError, ValueError:
        for name, each in fields.items():  # find the field at fault
            with in_field(name):
                to_json(each).encode()
        raise
