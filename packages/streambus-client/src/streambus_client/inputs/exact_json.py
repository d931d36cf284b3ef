"""Reads and writes JSON without rounding its numbers."""

from __future__ import annotations

import json
from typing import Any


class Digits:
    """A JSON number whose text a float would change, such as ``1.10`` or a 20-digit amount."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text

    def __repr__(self) -> str:
        return self.text

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Digits) and self.text == other.text

    def __hash__(self) -> int:
        return hash(self.text)


def parse_fraction(text: str) -> float | Digits:
    """A ``parse_float`` hook for the json module. The ``repr`` of its result is the given text."""
    number = float(text)
    return number if repr(number) == text else Digits(text)


class _DistinctName(str):
    """A member's name as a dict key of its own, even beside the same text."""

    __slots__ = ()
    __hash__ = object.__hash__


def keep_members(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """An ``object_pairs_hook`` that keeps every member of a repeated name, for display."""
    members = dict(pairs)
    if len(members) == len(pairs):
        return members
    return {_DistinctName(name): value for name, value in pairs}


def dump_json(value: Any, *, compact: bool = True) -> str:
    """Write parsed JSON, which may contain `Digits`, in one line, keeping non-ASCII characters."""
    return dump_with(_COMPACT if compact else _SPACED, value)


def dump_with(encoder: json.JSONEncoder, value: Any) -> str:
    """Write a value that may contain `Digits`. The encoder's ``default`` also converts names."""
    try:
        return encoder.encode(value)
    except TypeError:  # the C encoder cannot write a number from its text
        return _dump(value, encoder)


def _dump(value: Any, encoder: json.JSONEncoder) -> str:
    comma, colon = encoder.item_separator, encoder.key_separator
    if isinstance(value, dict):
        members = [
            _dump_name(name, encoder) + colon + _dump(value[name], encoder) for name in value
        ]
        return f"{{{comma.join(members)}}}"
    if isinstance(value, list):
        return f"[{comma.join([_dump(each, encoder) for each in value])}]"
    return value.text if isinstance(value, Digits) else encoder.encode(value)


def _dump_name(name: Any, encoder: json.JSONEncoder) -> str:
    text = encoder.encode(name)
    return text if text.startswith('"') else encoder.encode(text)


_COMPACT = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))
_SPACED = json.JSONEncoder(ensure_ascii=False)
