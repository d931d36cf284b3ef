"""Reads the fields of a message's NamedTuple declaration, for generating encoders and decoders.

``_types`` describes the notation of the declarations.
"""

from __future__ import annotations

import types
from typing import Annotated, Any, Union, get_args, get_origin

from streambus_protocol._tuples import NamedTuple

NUMBERS = {
    "int8": "b",
    "int16": "h",
    "uint16": "H",
    "int32": "i",
    "int64": "q",
    "float64": "d",
    "bool": "?",
    "uuid": "16s",
}
"""The ``struct`` format character of each fixed-size type."""
_SPECIAL = {*NUMBERS, "records"}


class Field(NamedTuple):
    """A field as it appears in one version.

    Attributes:
        name: its name in the NamedTuple.
        kind: "int32", "str", "bytes", "records" …, or the NamedTuple of a structure.
        is_array: whether the field is an array of that kind.
        is_present: whether the version has it.
        is_nullable: whether it may be None in this version.
        is_ignorable: whether its value may be silently dropped in a version that lacks the field.
        tag: its number in the tagged section, or None.
        default: the value if the field is absent.
    """

    name: str
    kind: Any
    is_array: bool
    is_present: bool
    is_nullable: bool
    is_ignorable: bool
    tag: int | None
    default: Any


def fields_of(declaration: type[tuple[Any, ...]], version: int) -> list[Field]:
    """Return the fields of a message class as they appear in one version of its API."""
    defaults: dict[str, Any] = declaration._field_defaults  # type: ignore[attr-defined]  # a NamedTuple
    return [
        _field(name, hint, version, defaults[name])
        for name, hint in declaration.__annotations__.items()
    ]


def _field(name: str, hint: Any, version: int, default: Any) -> Field:
    notes: list[str] = []
    kind, is_nullable, is_array = hint, False, False
    while True:
        origin = get_origin(kind)
        if origin is Annotated:
            kind, *more = get_args(kind)
            notes += more
            if _SPECIAL & set(more):
                break
        elif origin in (types.UnionType, Union):
            is_nullable, kind = True, get_args(kind)[0]
        elif origin is tuple:
            is_array, kind = True, get_args(kind)[0]
        else:
            break
    special = [note for note in notes if note in _SPECIAL]
    if special:
        kind = special[0]
    elif kind in (bool, str, bytes):
        kind = kind.__name__
    words = " ".join(note for note in notes if note not in _SPECIAL).split()
    null_from = words[words.index("null") + 1] if "null" in words else "0+"
    return Field(
        name,
        kind,
        is_array,
        is_present=not words or not words[0][0].isdigit() or _covers(words[0], version),
        is_nullable=is_nullable and _covers(null_from, version),
        is_ignorable="ignorable" in words,
        tag=int(words[words.index("tag") + 1]) if "tag" in words else None,
        default=default,
    )


def _covers(versions: str, version: int) -> bool:
    """Whether a version range such as "3+" or "3-12" includes ``version``."""
    first, _, last = versions.rstrip("+").partition("-")
    return int(first) <= version and (versions[-1] == "+" or version <= int(last or first))
