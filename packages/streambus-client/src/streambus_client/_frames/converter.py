"""Converts chunks of records to Arrow record batches, with exactly one row for each record."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from streambus_client._frames.columns import METADATA, Chunk, column_name, field_name
from streambus_client._frames.json_values import parse_one
from streambus_client._frames.shapes import finish, shape_for, to_array, widen
from streambus_client._frames.typed_values import declared_shape, to_plain
from streambus_client.errors import DecodeError, InvalidArgumentError

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._codecs.topic import Topic
    from streambus_client._frames.shapes import Shape
    from streambus_client._types import Record

_SAMPLE_RECORDS = 100
_CAST_ERRORS = (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError)


class Converter:
    """Converts the records of one topic, and widens the column types as they require.

    Args:
        topic: a typed topic, or the name of a topic of JSON objects.
        schema: the value's columns; None to infer them.
        headers: whether to add the column of headers.
        keeps_errors: whether an invalid record becomes a row, instead of an exception.

    Attributes:
        key: the shape of the keys so far.
        value: the shape of the values so far.
    """

    def __init__(
        self, topic: str | Topic[Any, Any], schema: Any, *, headers: bool, keeps_errors: bool
    ) -> None:
        self._is_json = isinstance(topic, str)
        self._headers = headers
        self._keeps_errors = keeps_errors
        self.key: Shape = "bytes" if isinstance(topic, str) else declared_shape(topic._key)
        self.value: Shape = {} if isinstance(topic, str) else declared_shape(topic._value)
        self._is_raw = self.key == self.value == "bytes"
        self._target = None
        if schema is not None:
            if not isinstance(self.value, dict):
                raise InvalidArgumentError("schema", "applies only to values that have fields")
            fields = [
                (field_name(each.name), each.type) for each in schema if each.name not in METADATA
            ]
            if not 0 < len(fields) == len(dict(fields)):
                raise InvalidArgumentError("schema", "needs one or more distinct value fields")
            self._target = pa.struct(fields)
            self.value = shape_for(self._target)

    def needs_inference(self) -> bool:
        """Whether the column types depend on the records."""
        is_value_known = self._target is not None or isinstance(self.value, str)
        return not (is_value_known and isinstance(self.key, str))

    def finish(self) -> Any:
        """End the inference, and return the Arrow schema."""
        self.key = finish(self.key)
        if self._target is None:
            self.value = finish(self.value)
        return self.convert(Chunk(), None, lambda record: record).schema

    def json_shape(self, chunk: Chunk) -> Shape | None:
        """The shape with which to try ``parse_many`` on a chunk; None for a typed topic."""
        if not self._is_json:
            return None
        shape = self.value
        if shape == {} or self._target is not None:
            for data in filter(None, chunk.values[:_SAMPLE_RECORDS]):
                with suppress(ValueError):  # `convert` reports it
                    shape = widen(shape, parse_one(data))
        if self._target is None:
            self.value = shape
        return shape

    def convert(
        self, chunk: Chunk, parsed: Any, decode: Callable[[Record], Record[Any, Any]]
    ) -> Any:
        """Convert a chunk.

        Args:
            chunk: the records.
            parsed: the result of ``parse_many`` for their values, if any.
            decode: decodes a record of a typed topic.

        Raises:
            DecodeError: a record is invalid, and errors are not kept.
        """
        errors: dict[int, str] = {}
        keys, values = chunk.keys, parsed
        if self._is_raw:
            values = pa.array(chunk.values, pa.binary())
        elif parsed is not None and self._target is not None:
            try:
                values = parsed.cast(self._target)
            except _CAST_ERRORS:
                values = None
        if values is None:
            keys, values = self._convert_singly(list(chunk.records()), decode, errors)
        columns = {"value": values}
        if pa.types.is_struct(values.type):
            names = (column_name(field.name) for field in values.type)
            columns = dict(zip(names, values.flatten(), strict=True))
        if self._is_json or self._is_raw:
            columns["_key"] = pa.array(chunk.keys, pa.binary())
        else:
            columns["_key"], self.key = to_array(keys, self.key)
        columns |= chunk.metadata(headers=self._headers)
        if self._keeps_errors:
            raw = [each if at in errors else None for at, each in enumerate(chunk.values)]
            columns["_error"] = pa.array(list(map(errors.get, range(len(raw)))), pa.string())
            columns["_raw"] = pa.array(raw, pa.binary())
        return pa.record_batch(columns)

    def _convert_singly(
        self,
        records: list[Record],
        decode: Callable[[Record], Record[Any, Any]],
        errors: dict[int, str],
    ) -> tuple[list[Any], Any]:
        """Return the plain keys and the array of values; fill ``errors`` by row."""

        def reject(row: int, cause: Exception) -> None:
            error = cause
            if not isinstance(cause, DecodeError):
                error = DecodeError(records[row], "value", str(cause))
                error.__cause__ = cause
            if not self._keeps_errors:
                error.add_note('errors="keep" makes it a row; Topic(name) reads values as bytes')
                raise error
            errors[row] = str(error)

        keys: list[Any] = [None] * len(records)
        values = keys.copy()
        for row, record in enumerate(records):
            try:
                if not self._is_json:
                    decoded = decode(record)
                    keys[row], values[row] = to_plain(decoded.key), to_plain(decoded.value)
                elif record.value is not None:
                    values[row] = parse_one(record.value)
            except (DecodeError, ValueError, RecursionError) as error:
                reject(row, error)
                with suppress(DecodeError, ValueError):
                    keys[row] = to_plain(decode(record._replace(value=None)).key)
        if self._target is None:
            array, self.value = to_array(values, self.value)
            return keys, array
        names = [field.name for field in self._target]
        selected = [each and {name: each.get(name) for name in names} for each in values]
        return keys, self._cast(selected, 0, reject)

    def _cast(self, values: list[Any], row: int, reject: Callable[[int, Exception], None]) -> Any:
        """Cast values, which begin at a row, to the given schema; bisect to find the misfits."""
        if not values:
            return pa.nulls(0, self._target)
        try:
            return to_array(values, self.value)[0].cast(self._target)
        except _CAST_ERRORS as error:
            if len(values) == 1:
                reject(row, error)
                return pa.nulls(1, self._target)
        half = len(values) // 2
        return pa.concat_arrays(
            [self._cast(values[:half], row, reject), self._cast(values[half:], row + half, reject)]
        )
