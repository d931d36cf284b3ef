"""Derives an Avro schema from a model's type annotations."""

from __future__ import annotations

import datetime as dt
import re
from collections.abc import Mapping, Sequence
from enum import Enum
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NewType, Union, get_args, get_origin
from uuid import UUID

from streambus_client._codecs.models import Field, fields_of, is_model
from streambus_client._codecs.subclasses import unfrozen

_SCALARS: dict[Any, Any] = {
    NoneType: "null",
    bool: "boolean",
    int: "long",
    float: "double",
    str: "string",
    bytes: "bytes",
    UUID: {"type": "string", "logicalType": "uuid"},
    unfrozen(dt.datetime): {"type": "long", "logicalType": "timestamp-micros"},
    unfrozen(dt.date): {"type": "int", "logicalType": "date"},
    dt.time: {"type": "long", "logicalType": "time-micros"},
}
_SYMBOL = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_DEFAULT_KINDS: dict[type, tuple[str, ...]] = {
    NoneType: ("null",),
    bool: ("boolean",),
    int: ("long", "double"),
    float: ("double",),
    str: ("string", "enum", "bytes"),
    list: ("array",),
    dict: ("map",),
}


def derive_schema(annotation: Any, named: dict[str, type]) -> Any:
    """Return the Avro schema of a type; ``named`` collects the records and enums defined so far.

    Names have no namespace, so that moving a class to another module does not change its schema.

    Raises:
        TypeError: the type has no obvious Avro equivalent.
    """
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return derive_schema(arguments[0], named)
    if isinstance(annotation, NewType):
        return derive_schema(annotation.__supertype__, named)
    if origin in (Union, UnionType):
        return [derive_schema(each, named) for each in arguments]
    if origin is Literal and len(set(map(type, arguments))) == 1:
        return derive_schema(type(arguments[0]), named)
    if origin in (list, set, frozenset, Sequence) or (origin is tuple and arguments[1:] == (...,)):
        return {"type": "array", "items": derive_schema(arguments[0], named)}
    if origin in (dict, Mapping) and arguments[0] is str:
        return {"type": "map", "values": derive_schema(arguments[1], named)}
    if isinstance(annotation, type):
        if unfrozen(annotation) in _SCALARS:
            return _SCALARS[unfrozen(annotation)]
        if issubclass(annotation, Enum) or is_model(annotation):
            return _named_schema(annotation, named)
    raise TypeError(f"no Avro type is derived for {annotation!r}; pass schema=")


def in_utc(moment: dt.datetime) -> dt.datetime:
    """The instant that an Avro timestamp stores for a datetime; a naive one is local time."""
    if moment.tzinfo is not None:
        return moment.astimezone(dt.UTC)
    seconds = round(moment.timestamp() - moment.microsecond / 1e6)
    return dt.datetime.fromtimestamp(seconds, dt.UTC) + dt.timedelta(0, 0, moment.microsecond)


def _named_schema(cls: type, named: dict[str, type]) -> Any:
    name = cls.__name__
    if name in named:
        if named[name] is not cls:
            raise TypeError(f"two different classes are named {name}; pass schema=")
        return name
    if not issubclass(cls, Enum):
        named[name] = cls
        fields = [_field_schema(each, named) for each in fields_of(cls)]
        return {"type": "record", "name": name, "fields": fields}
    symbols = [each.value for each in cls]
    if not all(isinstance(each, str) and _SYMBOL.fullmatch(each) for each in symbols):
        return derive_schema(type(symbols[0]), named)
    named[name] = cls
    return {"type": "enum", "name": name, "symbols": symbols}


def _field_schema(field: Field, named: dict[str, type]) -> dict[str, Any]:
    """Describe a field. Its default is kept if it is a scalar or an empty collection."""
    schema, default = derive_schema(field.annotation, named), field.default
    if isinstance(default, Enum):
        default = default.value
    elif isinstance(default, bytes):
        default = default.decode("latin-1")  # the specification's notation for bytes
    elif isinstance(default, tuple | set | frozenset):
        default = list(default)
    if type(default) not in _DEFAULT_KINDS or (isinstance(default, list | dict) and default):
        return {"name": field.name, "type": schema}
    if isinstance(schema, list):  # a union's default must match its first branch
        schema.sort(key=lambda branch: _kind(branch, named) not in _DEFAULT_KINDS[type(default)])
    return {"name": field.name, "type": schema, "default": default}


def _kind(schema: Any, named: dict[str, type]) -> str:
    if isinstance(schema, dict):
        return str(schema["type"])
    return "enum" if schema in named and issubclass(named[schema], Enum) else str(schema)
