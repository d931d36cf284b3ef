"""Reads the ``Z`` that Debezium and the `postgres` source give to dates and times without a zone.

The declared type decides which strings those are, so text that resembles a date never changes.
"""

from __future__ import annotations

import datetime as dt
import json
from decimal import Decimal
from typing import Any, Literal, get_args, get_origin

from streambus_client._codecs.annotations import has_attributes, members_of, types_at
from streambus_client._codecs.subclasses import unfrozen
from streambus_client.inputs.exact_json import dump_json, parse_fraction

_PYDANTIC_TYPES = ("NaiveDatetime", "PastDate", "FutureDate")
_parse = json.JSONDecoder(parse_float=parse_fraction).decode


def without_zones(data: bytes, annotation: Any) -> bytes | None:
    """Remove the ``Z`` from the JSON strings whose type allows no zone; None if there is none."""
    if b'Z"' not in data:
        return None
    try:
        value = _parse(data.decode())
        plain = local_values(value, annotation)
        return None if plain == value else dump_json(plain).encode()
    except ValueError, RecursionError:
        return None


def local_values(value: Any, annotation: Any) -> Any:
    """Like `without_zones`, for parsed JSON; returns an equal value if nothing changes."""
    return _plain(value, [annotation])


def _plain(value: Any, annotations: list[Any]) -> Any:
    """Convert a part of a document, which has one of these types."""
    if not (isinstance(value, dict | list) or (isinstance(value, str) and value.endswith("Z"))):
        return value
    members = [each for annotation in annotations for each in members_of(annotation)]
    if isinstance(value, str):
        members = [each for each in members if not _refuses(each[0], value)]
        return value[:-1] if members and all(_is_local(*each) for each in members) else value
    steps = value if isinstance(value, dict) else range(len(value))
    parts = {
        step: _plain(value[step], [inner for each, _ in members for inner in types_at(each, step)])
        for step in steps
    }
    return parts if isinstance(value, dict) else list(parts.values())


def _refuses(cls: Any, text: str) -> bool:
    """Whether a union's member cannot take a text that ends in ``Z``, with or without it."""
    if get_origin(cls) is Literal:
        return text not in get_args(cls)
    if unfrozen(cls) in (unfrozen(dt.datetime), dt.time):
        return ":" not in text
    return cls in (bool, int, float, Decimal) or has_attributes(cls)


def _is_local(cls: Any, metadata: tuple[Any, ...]) -> bool:
    if getattr(cls, "__module__", "") == "pydantic.types":
        return cls.__name__ in _PYDANTIC_TYPES
    is_naive = any(getattr(each, "tz", None) is False for each in metadata)  # msgspec.Meta
    return is_naive or unfrozen(cls) is unfrozen(dt.date)
