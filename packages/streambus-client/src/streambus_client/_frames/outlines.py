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
    ["text", type, crc, outline]
                            the cell is the text of a "dict", "int", "date", ...; with its CRC-32
    "bytes", "date", ...    inside JSON text: the string is the text form of that type

The cells take precedence: an outline applies only as far as an edited cell still fits it.
The checksum tells edited text, which stays a string, from text that has only moved.
"""

from __future__ import annotations

import datetime as dt
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from functools import lru_cache, reduce
from typing import TYPE_CHECKING, Any
from zlib import crc32

from streambus_client._frames.columns import FieldError, column_name
from streambus_client._frames.shapes import BY_TYPE, MIXED, TEXT, ListOf, MapOf
from streambus_client._frames.text import (
    LongNumber,
    from_json,
    parse_bytes,
    parse_duration_ns,
    to_json,
    to_text,
)
from streambus_client.inputs.numbers import EXACT_MAX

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
    if shape is MIXED or shape is TEXT:
        parts_outline = "0" if is_json else outline_of(value, _IN_JSON, is_json)
        return f'["text","{kind.__name__}",{_checksum(to_text(value))},{parts_outline}]'
    if shape is _IN_JSON and kind.__name__ in _PARSERS:
        return f'"{kind.__name__}"'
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


def _checksum(text: str) -> int:
    return crc32(text.encode(errors="replace"))


def restore(cell: Any, outline: Any) -> Any:
    """Return the value that a cell stands for; raise FieldError if a library has rounded it."""
    if outline == 0:
        return cell
    missing: dict[int, Any] = {}
    value = _restore(cell, outline, "", missing)
    return _restore_moved(value, outline, missing) if missing else value


def _restore(cell: Any, outline: Any, path: str, missing: dict[int, Any]) -> Any:
    """Restore by name and position; collect the outlines of absent text in ``missing``."""
    if outline == 0:
        return cell
    if type(outline) is dict and type(cell) is dict:
        kept = {}
        for name, inner in outline.items():
            if name not in cell:
                _collect_texts(inner, missing)
            elif inner == 0 or (inner == "int" and type(cell[name]) is int):
                kept[name] = cell[name]
            else:
                kept[name] = _restore(cell[name], inner, f"{path}.{name}", missing)
        if len(kept) < len(cell):
            kept |= {
                name: each for name, each in cell.items() if each is not None and name not in kept
            }
        return kept
    match outline, cell:
        case "int", float() if cell.is_integer() and abs(cell) < EXACT_MAX:
            return int(cell)
        case "large int", float() if abs(cell) >= EXACT_MAX:
            raise FieldError(path, f"an integer was rounded to the float {cell}")
        case ["number", digits], float() if float(digits) == cell:
            return from_json(digits)
        case ["list", *items], list() if len(items) == len(cell):
            return [
                _restore(each, item, path, missing) for each, item in zip(cell, items, strict=True)
            ]
        case ["list", item, *others], list() if others.count(item) == len(others):
            return [_restore(each, item, path, missing) for each in cell]
        case ["text", _, checksum, _], str() if checksum == _checksum(cell):
            return _parse_text(cell, outline)
        case ["text", "dict" | "list", _, _], str() if cell.startswith(("{", "[")):
            _collect_texts(outline, missing)
            return _parse_text(cell, outline)  # edited as JSON
        case ["text", kind, _, _], Decimal() if kind not in _PARSERS:  # cast by a schema
            return _parse_text(str(cell), outline)
        case str(), str() if outline in _PARSERS:
            with suppress(ValueError, InvalidOperation):
                return _PARSERS[outline](cell)
    _collect_texts(outline, missing)
    return cell


def _parse_text(text: str, outline: list[Any]) -> Any:
    _, kind, _, inner = outline
    with suppress(ValueError):
        return restore(text if kind in _PARSERS else from_json(text), inner)
    return text


def _collect_texts(outline: Any, texts: dict[int, Any]) -> None:
    if type(outline) is list and outline[0] == "text":
        texts[outline[2]] = outline
    elif isinstance(outline, dict | list):
        for each in outline.values() if isinstance(outline, dict) else outline:
            _collect_texts(each, texts)


def _restore_moved(value: Any, outline: Any, missing: dict[int, Any]) -> Any:
    """Restore the missing text that is now under a new name, or elsewhere in a list."""
    match value, outline:
        case (_, 0) | (dict() | list(), ["text", *_]):  # a string here was a string in the record
            return value
        case str(), _ if found := missing.get(_checksum(value)):
            return _parse_text(value, found)
        case dict(), _:
            known = outline if isinstance(outline, dict) else {}
            return {
                name: _restore_moved(each, known.get(name), missing) for name, each in value.items()
            }
        case list(), _:
            item = reduce(_either, outline[1:]) if isinstance(outline, list) else None
            return [_restore_moved(each, item, missing) for each in value]
    return value


def _either(first: Any, second: Any) -> Any:
    """Merge the outlines of two list items, so that 0 remains only where neither has text."""
    if isinstance(first, dict) and isinstance(second, dict):
        return {name: _either(first.get(name, 0), second.get(name, 0)) for name in first | second}
    return first or second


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
