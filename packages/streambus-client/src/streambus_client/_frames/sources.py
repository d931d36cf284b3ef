"""Takes the columns out of a frame, including the parts that its Arrow stream loses.

pandas leaves some indexes out of the stream, and coerces mixed objects. polars exports the
addresses of objects. DuckDB exports some types in its own encoding, or without their time zone.
"""

from __future__ import annotations

import re
import sys
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, TypeAlias

import pyarrow as pa

from streambus_client._frames.cells import check_meaning
from streambus_client._frames.columns import in_field
from streambus_client.errors import InvalidArgumentError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

Source: TypeAlias = "tuple[list[str], Iterable[tuple[int, list[Any]]]]"
"""The columns' names; and batches, each with its row count, and an array or list per column."""

_UNNAMED = re.compile(r"__index_level_(\d+)__")
_DUCKDB_INEXACT = ("uhugeint", "bit", "time with time zone")


def is_instance(frame: object, library: str, cls: str = "DataFrame") -> bool:
    """Whether a frame belongs to a library, which this function does not import."""
    return isinstance(frame, getattr(sys.modules.get(library), cls, ()))


@contextmanager
def open_frame(frame: Any) -> Iterator[Source]:
    """Open a frame, or raise InvalidArgumentError or FieldError."""
    if is_instance(frame, "pandas"):
        yield _from_pandas(frame)
    elif is_instance(frame, "polars") and not all(map(_polars_exports, frame.dtypes)):
        columns = [
            each.to_arrow() if _polars_exports(each.dtype) else each.to_list() for each in frame
        ]
        yield frame.columns, [(len(frame), columns)]
    else:
        if is_instance(frame, "duckdb", "DuckDBPyRelation"):
            for name, kind in zip(frame.columns, frame.types, strict=True):
                with in_field(name):
                    _check_duckdb(kind)
        try:
            reader = pa.RecordBatchReader.from_stream(frame)
        except (TypeError, ValueError, pa.ArrowException) as error:
            problem = f"cannot be read as an Arrow stream: {error}"
            raise InvalidArgumentError("frame", problem) from error
        with reader:
            yield from_batches(reader.schema, reader)


def _polars_exports(dtype: Any) -> bool:
    if hasattr(dtype, "fields"):
        return all(_polars_exports(each.dtype) for each in dtype.fields)
    if hasattr(dtype, "inner"):
        return _polars_exports(dtype.inner)
    return str(dtype) not in ("Object", "Int128", "UInt128")


def _check_duckdb(kind: Any) -> None:
    if kind.id in _DUCKDB_INEXACT:
        raise ValueError(f"DuckDB does not export {kind} exactly; cast it to VARCHAR")
    if kind.id in ("struct", "tuple", "list", "array", "map", "union"):
        for _, inner in kind.children:
            if hasattr(inner, "id"):
                _check_duckdb(inner)


def _index_name(level: int) -> str:
    return f"level_{level}" if level else "index"


def _from_pandas(frame: Any) -> Source:
    named = [(_label(name), series) for name, series in frame.items()]
    for level, name in enumerate(frame.index.names):
        index = frame.index.get_level_values(level)
        if name is None and index.inferred_type in ("integer", "empty"):
            continue  # row numbers
        label = _index_name(level) if name is None else _label(name)
        if not any(label == other and each.array.equals(index.array) for other, each in named):
            named.append((label, index))
    columns = []
    for name, each in named:
        with in_field(name):
            columns.append(_pandas_column(each))
    return [name for name, _ in named], [(len(frame), columns)]


def _pandas_column(series: Any) -> Any:
    if series.dtype != object:
        with suppress(pa.ArrowTypeError, pa.ArrowInvalid):  # sparse, or categories of mixed types
            return pa.array(series)
    return series.tolist()


def _label(name: Any) -> str:
    """Format a pandas label as Arrow does."""
    if isinstance(name, tuple):
        return str(tuple(map(_label, name)))
    return name.decode() if isinstance(name, bytes) else str(name)


def from_batches(schema: Any, batches: Iterable[Any]) -> Source:
    """Take the columns of Arrow batches, which may have been a pandas frame with an index."""
    names = {}
    is_from_topic = "_offset" in schema.names and not schema.pandas_metadata
    for at, field in enumerate(schema):
        check_meaning(field, field.name)
        if is_from_topic or not (unnamed := _UNNAMED.fullmatch(field.name)):
            names[at] = field.name
        elif not pa.types.is_integer(field.type):
            names[at] = _index_name(int(unnamed[1]))
    for index in (schema.pandas_metadata or {}).get("index_columns", ()):
        # Arrow keeps a range as metadata, which is wrong once the rows are sorted or filtered.
        if isinstance(index, dict) and index["name"] not in (None, *schema.names):
            problem = f"has lost the pandas index {index['name']!r}; call reset_index() first"
            raise InvalidArgumentError("frame", problem)
    return list(names.values()), ((len(each), list(map(each.column, names))) for each in batches)
