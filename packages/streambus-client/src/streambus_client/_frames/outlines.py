"""The column ``_outline``: the facts about a record that its cells do not show.

A cell does not show whether its null was a missing field, or its text an object. Those facts differ
from row to row, and the libraries drop Arrow's metadata, so the facts travel in a column. Its cells
are the JSON of ``[value's outline, key's outline, *marks]``, with the marks of `branches`.
Users store frames, so these forms of an outline never change:

    0                       the cell is the value
    "int"                   an integer, even if the cell is a float
    "large int"             an integer that a float would round
    ["number", digits]      a number that the cell rounds
    {name: outline}         an object with only these fields, in this order
    ["list", outline, ...]  a list
    ["json", outline]       the cell is JSON text
    "bytes", "date", ...    the cell is the text form of that type

The cells decide what is written: an outline applies only as far as an edited cell still fits it.
"""

from __future__ import annotations

import datetime as dt
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from streambus_client._frames.columns import FieldError, column_name
from streambus_client._frames.shapes import BY_TYPE, EXACT_MAX, MIXED, TEXT, ListOf, MapOf
from streambus_client._frames.text import (
    LongNumber,
    from_json,
    parse_bytes,
    parse_duration_ns,
    to_json,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from streambus_client._frames.shapes import Shape

_IN_JSON = "in JSON"
"""In place of a shape, for the parts of a value that became JSON text."""
_PARSERS: dict[str, Callable[[str], Any]] = {
    "bytes": parse_bytes,
    "date": dt.date.fromisoformat,
    "datetime": dt.datetime.fromisoformat,
    "time": dt.time.fromisoformat,
    "timedelta": lambda text: dt.timedelta(microseconds=parse_duration_ns(text) // 1000),
    "Decimal": Decimal,
}


def outline_of(value: Any, shape: Shape | None, is_json: bool) -> str:
    """Outline a value that is stored in a shape; ``is_json`` says that it has only JSON's types.

    The result is JSON. It is formatted directly, because an encoder costs more than parsing a row.
    """
    kind = type(value)
    if value is None or kind is str or shape is None:
        return "0"
    if shape is MIXED or shape is TEXT or shape is _IN_JSON:
        if not is_json and kind.__name__ in _PARSERS:
            return f'"{kind.__name__}"'
        if shape is not _IN_JSON:
            return '["json",0]' if is_json else f'["json",{outline_of(value, _IN_JSON, is_json)}]'
    if kind is int:
        return '"int"' if abs(value) < EXACT_MAX else '"large int"'
    if kind is dict:
        if type(shape) is not dict:
            shape = dict.fromkeys(value, shape.item if type(shape) is MapOf else shape)
        parts = []
        for name, each in value.items():
            inner = shape.get(name)
            is_plain = BY_TYPE.get(type(each)) is inner
            parts.append("0" if is_plain else outline_of(each, inner, is_json))
        return _object_format(*value) % tuple(parts)
    if kind is list:
        item = shape.item if type(shape) is ListOf else shape
        if all(BY_TYPE.get(each) is item for each in set(map(type, value))):
            return "0"
        return f'["list",{",".join([outline_of(each, item, is_json) for each in value])}]'
    return f'["number","{value.text}"]' if kind is LongNumber else "0"


@lru_cache(maxsize=512)
def _object_format(*names: str) -> str:
    return "{" + ",".join([to_json(name).replace("%", "%%") + ":%s" for name in names]) + "}"


def restore(cell: Any, outline: Any, path: str = "") -> Any:
    """Return the value that a cell stands for; raise FieldError if a library has rounded it."""
    if outline == 0 or cell is None:
        return cell
    match outline, cell:
        case dict(), dict():
            kept = {
                name: restore(cell[name], outline[name], f"{path}.{name}")
                for name in outline
                if name in cell
            }
            added = (name for name, each in cell.items() if each is not None and name not in kept)
            return kept | {name: cell[name] for name in added}
        case "int", float() if cell.is_integer() and abs(cell) < EXACT_MAX:
            return int(cell)
        case "large int", float() if abs(cell) >= EXACT_MAX:
            raise FieldError(path, f"an integer was rounded to the float {cell}")
        case ["number", digits], float() if float(digits) == cell:
            return from_json(digits)
        case ["list", *items], list() if len(items) == len(cell):
            return [restore(each, item, path) for each, item in zip(cell, items, strict=True)]
        case ["list", item, *others], list() if others.count(item) == len(others):
            return [restore(each, item, path) for each in cell]
        case ["json", inner], str() | Decimal():
            with suppress(ValueError):
                return restore(from_json(str(cell)), inner)
        case str(), str() if outline in _PARSERS:
            with suppress(ValueError, InvalidOperation):
                return _PARSERS[outline](cell)
    return cell


def restore_names(fields: dict[str, Any], outline: dict[str, Any]) -> None:
    """Rename the fields whose names no column can have.

    Those are names with a NUL, and names that differ only in case, which DuckDB numbers.
    """
    for name in outline.keys() - fields.keys():
        for column in (column_name(name), f"{name}_1", f"{name}_2"):
            if (
                column in fields
                and column not in outline
                and ("\0" in name or name.lower() in map(str.lower, fields))
            ):
                fields[name] = fields.pop(column)
                break
