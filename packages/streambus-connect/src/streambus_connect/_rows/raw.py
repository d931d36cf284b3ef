"""Values under a union or a JSON Schema reference, whose form depends on their column. Pure.

Text, JSON and integer columns get such a value as the registry decoded it, because stored rows
have that form. Columns of the value's own type need the standard form: base64, or ISO 8601.
"""

from __future__ import annotations

from typing import Any


class RawText(str):
    """Bytes as characters, or a float that is not finite."""

    __slots__ = ("standard",)
    standard: str


class RawTime(int):
    """A date, time or duration as a count of its schema's unit."""

    standard: str


RAW = (RawText, RawTime)


def with_standard(raw: Any, converted: Any) -> Any:
    """Return a value equal to ``raw``, whose scalars also carry their converted form."""
    if type(raw) is dict and type(converted) is dict:
        return {key: with_standard(each, converted.get(key)) for key, each in raw.items()}
    if type(raw) is list and type(converted) is list:
        return list(map(with_standard, raw, converted))
    if type(raw) in (str, int) and type(converted) is str and raw != converted:
        value = RawText(raw) if type(raw) is str else RawTime(raw)
        value.standard = converted
        return value
    return converted if isinstance(converted, RAW) else raw


def standard(value: Any) -> Any:
    """The form for a column of the value's own type."""
    return value.standard if isinstance(value, RAW) else value


def plain(value: Any) -> Any:
    """The form for any other column, as an instance of a built-in class."""
    return str(value) if type(value) is RawText else int(value) if type(value) is RawTime else value


def encode_raw(value: Any) -> Any:
    """The JSON encoder's hook for classes that it does not know."""
    if not isinstance(value, RAW):
        raise TypeError(f"cannot encode {type(value).__name__} as JSON")
    return plain(value)
