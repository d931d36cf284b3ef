"""Writes the rows of a frame as records."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from streambus_client._frames.columns import METADATA, TIMESTAMP, field_name
from streambus_client._frames.shapes import TEXT, to_json, to_text
from streambus_client._frames.typed_values import builder_for, declared_shape
from streambus_client.errors import ClientError, EncodeError, InvalidArgumentError

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._blocking._producer import Producer
    from streambus_client._codecs.topic import Topic

_SLICE_ROWS = 8192
_NOT_FIELDS = (*METADATA, "__index_level_0__")  # pandas exports a filtered frame's row numbers


def write_frame(producer: Producer, topic: Any, frame: Any, key: str | None) -> int:
    """Write every row, and return their number once all are acknowledged."""
    try:
        reader = pa.RecordBatchReader.from_stream(frame)
    except (TypeError, ValueError, pa.ArrowException) as error:
        raise InvalidArgumentError(
            "frame", f"cannot be read as an Arrow stream: {error}"
        ) from error
    count = 0
    with reader:
        rows = _RowConverter(topic, reader.schema, key)
        producer.partition_count(topic)  # a missing topic is an error even without rows
        for batch in reader:
            for start in range(0, batch.num_rows, _SLICE_ROWS):
                try:
                    for row in _to_dicts(
                        batch.slice(start, _SLICE_ROWS), typed=not isinstance(topic, str)
                    ):
                        producer.submit(topic, **rows.convert(row))
                        count += 1
                except ClientError as error:
                    producer.flush()
                    error.add_note(f"writing stopped at row {count}; the earlier rows are written")
                    raise
                producer.flush()  # for each slice, to stop soon after a failure
    return count


def _to_dicts(batch: Any, *, typed: bool) -> list[dict[str, Any]]:
    try:
        if (index := batch.schema.get_field_index("_timestamp")) >= 0:
            times_ms = batch[index].cast(TIMESTAMP, safe=False).cast(pa.int64())
            batch = batch.set_column(index, "_timestamp", times_ms)
        for index, field in enumerate(batch.schema):
            if typed and pa.types.is_timestamp(field.type):  # models take no pandas.Timestamp
                times = batch[index].cast(pa.timestamp("us", field.type.tz))
                batch = batch.set_column(index, field.name, times)
        rows: list[dict[str, Any]] = batch.to_pylist(maps_as_pydicts="strict")
    except (ValueError, KeyError, OverflowError, pa.ArrowException) as error:
        raise EncodeError("frame", f"has a value that cannot be converted: {error}") from error
    return rows


class _RowConverter:
    """Converts rows to the arguments of ``submit``."""

    def __init__(self, topic: str | Topic[Any, Any], schema: Any, key: str | None) -> None:
        names = schema.names
        if len(set(names)) < len(names):
            raise InvalidArgumentError("frame", f"has columns with the same name: {names}")
        if key is not None and key not in names:
            raise InvalidArgumentError("key", f"is {key!r}; use one of the columns {names}")
        if "_tombstone" in names and schema.field("_tombstone").type != pa.bool_():
            raise InvalidArgumentError("frame", "must have booleans in the column _tombstone")
        self._key = key or "_key"
        self._fields = {name: field_name(name) for name in names if name not in _NOT_FIELDS}
        self._build_key: Callable[[Any], Any] = _text_key
        self._build_value: Callable[[Any], Any] = _json_value
        if not isinstance(topic, str):
            self._use_types(topic)

    def _use_types(self, topic: Topic[Any, Any]) -> None:
        if declared_shape(topic._key) not in ("bytes", TEXT):
            self._build_key = builder_for(topic._key)
        shape, build = declared_shape(topic._value), builder_for(topic._value)
        if isinstance(shape, dict):
            accepted, self._build_value = list(shape or self._fields.values()), build
        elif "value" in self._fields:
            accepted, self._build_value = ["value"], lambda row: _unless_null(build, row["value"])
        elif isinstance(shape, str):
            raise InvalidArgumentError("frame", f'needs a column "value" for {topic!r}')
        else:
            accepted, self._build_value = list(self._fields.values()), build
        if self._fields.get(self._key) not in accepted:
            self._fields.pop(self._key, None)
        if extra := [name for name, field in self._fields.items() if field not in accepted]:
            raise InvalidArgumentError("frame", f"has columns that {topic!r} cannot hold: {extra}")

    def convert(self, row: dict[str, Any]) -> dict[str, Any]:
        if row.get("_error") is not None:
            raise EncodeError("frame", "has a row with an _error; filter or repair such rows")
        try:
            fields = {field: row[name] for name, field in self._fields.items()}
            headers = row.get("_headers")
            return {
                "value": None if row.get("_tombstone") else self._build_value(fields),
                "key": _unless_null(self._build_key, row.get(self._key)),
                "headers": headers and [(each["name"], each["value"]) for each in headers],
                "timestamp_ms": row.get("_timestamp"),
            }
        except Exception as error:  # the libraries' validation errors have no common base class
            raise EncodeError("frame", f"has a row that cannot be encoded: {error}") from error


def _unless_null(build: Callable[[Any], Any], value: Any) -> Any:
    return None if value is None else build(value)


def _text_key(key: Any) -> str | bytes:
    if isinstance(key, str | bytes):
        return key
    return to_text(key)


def _json_value(fields: dict[str, Any]) -> bytes:
    text = to_json(fields)
    if "NaN" in text or "Infinity" in text:  # JSON lacks them; polars and pandas write null too
        text = to_json(json.loads(text, parse_constant=lambda _: None))
    return text.encode()
