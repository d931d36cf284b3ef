"""Converts a column to the Python values that it means, which may differ from those it stores."""

from __future__ import annotations

import datetime as dt
import math
import sys
from dataclasses import dataclass
from itertools import islice
from typing import Any

import pyarrow as pa

from streambus_client._frames.columns import in_field
from streambus_client._frames.shapes import LISTS
from streambus_client._frames.text import DAY_NS, format_duration, format_interval, to_text

_HUGEINT = pa.decimal128(38, 0)
"""DuckDB exports its 128-bit integers, such as every ``sum(integer)``, as this type."""
_OPAQUE = ("arrow.opaque", "arrow.parquet.variant", "parquet.variant")


@dataclass(frozen=True, slots=True)
class Cells:
    """Converts columns for one destination.

    Attributes:
        is_json: whether a value that Python's types cannot hold may become text.
        keeps_decimals: whether the destination needs a Decimal even for a whole number.
    """

    is_json: bool
    keeps_decimals: bool = False

    def of(self, column: Any, path: str) -> list[Any]:
        """Convert an Arrow array or a list of objects, or raise FieldError."""
        with in_field(path):
            if isinstance(column, list):
                return [self._object(each, path) for each in column]
            if isinstance(column, pa.ChunkedArray):
                return [each for chunk in column.chunks for each in self.of(chunk, path)]
            if isinstance(column, pa.ExtensionArray):
                return self._extension(column, path)
            if pa.types.is_nested(column.type) or pa.types.is_run_end_encoded(column.type):
                return self._nested(column, path)
            if pa.types.is_dictionary(column.type) and not _is_text(column.type.value_type):
                return self.of(column.dictionary_decode(), path)
            return self._scalars(column)

    def _extension(self, array: Any, path: str) -> list[Any]:
        if array.type.extension_name == "pandas.period":
            periods = array.type.to_pandas_dtype().__from_arrow__(array)
            return self.of(list(periods), path)
        if array.type.extension_name == "pandas.interval":
            return self.of(array.storage, path)
        return list(array.to_pylist(maps_as_pydicts="strict"))

    def _nested(self, array: Any, path: str) -> list[Any]:
        kind = array.type
        if pa.types.is_struct(kind) and (names := kind.names):
            parts = map(self.of, array.flatten(), [f"{path}.{name}" for name in names])
            rows = zip(array.is_valid().to_pylist(), *parts, strict=True)
            return [_to_dict(names, row) if is_valid else None for is_valid, *row in rows]
        if pa.types.is_map(kind):
            bounds = array.offsets.to_pylist()
            used = array.values[bounds[0] : bounds[-1]]
            keys, items = (self.of(each, path) for each in used.flatten())
            starts = [each - bounds[0] for each in bounds]
            spans = zip(array.is_valid().to_pylist(), map(slice, starts, starts[1:]), strict=True)
            return [_to_dict(keys[at], items[at]) if is_valid else None for is_valid, at in spans]
        if isinstance(kind, LISTS):
            flat, sizes = iter(self.of(array.flatten(), path)), array.value_lengths().to_pylist()
            return [None if size is None else list(islice(flat, size)) for size in sizes]
        if pa.types.is_struct(kind):
            return list(array.to_pylist())
        scalars = (each.value if each.is_valid else None for each in array)  # unions and runs
        return [None if each is None else self.of(pa.repeat(each, 1), path)[0] for each in scalars]

    def _scalars(self, array: Any) -> list[Any]:
        kind = array.type
        if pa.types.is_time(kind):
            array.validate(full=True)  # 24:00 would become 00:00
        if getattr(kind, "unit", None) == "ns":
            return self._nanoseconds(array)
        values: list[Any] = array.to_pylist()
        if kind == _HUGEINT and not self.keeps_decimals:
            return [None if each is None else int(each) for each in values]
        if pa.types.is_interval(kind):
            return [each and self._interval(*each) for each in values]
        return values

    def _interval(self, months: int, days: int, time_ns: int) -> Any:
        if self.is_json:
            return format_interval(months, days, time_ns)
        if months or time_ns % 1000:
            raise ValueError("a timedelta holds neither months nor nanoseconds")
        return dt.timedelta(microseconds=(days * DAY_NS + time_ns) // 1000)

    def _nanoseconds(self, array: Any) -> list[Any]:
        kind = array.type
        coarse = pa.duration("us") if pa.types.is_duration(kind) else pa.time64("us")
        if pa.types.is_timestamp(kind):
            coarse = pa.timestamp("us", kind.tz)
        if not self.is_json:
            return list(array.cast(coarse).to_pylist())
        counts = array.view(pa.int64()).to_pylist()
        times = pa.array([each and each // 1000 for each in counts], coarse).to_pylist()
        return list(map(_with_nanoseconds, times, counts))

    def _object(self, value: Any, path: str) -> Any:
        """Replace the scalars and arrays of NumPy and pandas, and their marks for missing data."""
        if value is None or type(value) in (str, int, bool):
            return value
        if isinstance(value, float):
            return None if math.isnan(value) else float(value)
        if isinstance(value, dict):
            names = [self._object(name, path) for name in value]
            if self.is_json:  # 1 and "1" are the same name there
                names = [name if isinstance(name, str | None) else to_text(name) for name in names]
            return _to_dict(names, [self._object(value[name], f"{path}.{name}") for name in value])
        if isinstance(value, bytearray | memoryview):
            return bytes(value)
        np, pd = sys.modules.get("numpy"), sys.modules.get("pandas")
        if isinstance(value, list | tuple | set) or (np and isinstance(value, np.ndarray)):
            return self.of(list(value), path)
        if pd and (pd.isna(value) is True or isinstance(value, pd.Period)):
            return None if pd.isna(value) else str(value)
        if pd and isinstance(value, pd.Timestamp | pd.Timedelta | pd.DateOffset):
            return self.of(pa.array(pd.Series([value])), path)[0]
        if np and isinstance(value, np.datetime64 | np.timedelta64):
            return self.of(pa.array(np.array([value])), path)[0]
        if np and value is np.ma.masked:
            return None
        return value.item() if np and isinstance(value, np.generic) else value


def check_meaning(field: Any, path: str) -> None:
    """Raise FieldError if a field holds a library's private encoding, at any depth."""
    unregistered = (field.metadata or {}).get(b"ARROW:extension:name", b"").decode()
    with in_field(path):
        if (name := getattr(field.type, "extension_name", unregistered)) in _OPAQUE:
            raise ValueError(f"its type is {name}; cast it to text")
    for inner in map(field.type.field, range(field.type.num_fields)):
        check_meaning(inner, f"{path}.{inner.name}")


def _is_text(kind: Any) -> bool:
    return kind in (pa.string(), pa.large_string(), pa.string_view())


def _to_dict(names: list[Any], values: list[Any]) -> dict[Any, Any]:
    result = dict(zip(names, values, strict=True))
    if len(result) < len(names):
        raise ValueError("a name occurs twice")
    return result


def _with_nanoseconds(time: Any, count_ns: int | None) -> Any:
    if count_ns is None or not count_ns % 1000:
        return time
    if isinstance(time, dt.timedelta):
        return format_duration(count_ns)
    seconds, _, rest = time.isoformat(timespec="microseconds").partition(".")
    return f"{seconds}.{rest[:6]}{count_ns % 1000:03}{rest[6:]}"
