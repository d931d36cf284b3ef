"""Infers column types from values, so that every value fits without loss.

A *shape* describes the values seen so far: a dict of shapes for objects, `ListOf`, `MapOf`,
`Digits`, `Unseen`, or the name of a scalar type. Shapes are never mutated, and only widen.
The widest is `TEXT`, which holds strings as they are and other values as JSON.
"""

from __future__ import annotations

import base64
import datetime as dt
import json
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, TypeAlias
from uuid import UUID

import pyarrow as pa

COLUMNS_MAX = 1000
NESTED_FIELDS_MAX = 200
"""Objects with more fields become text: their names are probably data, such as ids."""
DEPTH_MAX = 16
EXACT_MAX = 2**53
"""A float represents every integer below this magnitude."""
_PRECISION = 38

TEXT = "text"
SCALARS: dict[type, str] = {
    str: TEXT,
    bool: "bool",
    int: "int",
    float: "float",
    bytes: "bytes",
    dt.datetime: "instant",
    dt.date: "date",
    dt.time: "time",
    dt.timedelta: "duration",
}
_ARROW = {
    TEXT: pa.string(),
    "bool": pa.bool_(),
    "int": pa.int64(),
    "large int": pa.int64(),
    "float": pa.float64(),
    "bytes": pa.binary(),
    "instant": pa.timestamp("us", "UTC"),
    "naive datetime": pa.timestamp("us"),
    "date": pa.date32(),
    "time": pa.time64("us"),
    "duration": pa.duration("us"),
}


@dataclass(frozen=True, slots=True)
class Unseen:
    """Only nulls so far; ``default`` applies if no value follows."""

    default: Shape = TEXT


@dataclass(frozen=True, slots=True)
class ListOf:
    """Lists, with the shape of their items."""

    item: Shape


@dataclass(frozen=True, slots=True)
class MapOf:
    """Declared mappings, with the shape of their values."""

    item: Shape


@dataclass(frozen=True, slots=True)
class Digits:
    """Decimals, with the most digits before and after the point."""

    whole: int
    scale: int


Shape: TypeAlias = "str | Unseen | ListOf | MapOf | Digits | dict[str, Shape]"
UNSEEN = Unseen()


def widen(shape: Shape, value: Any, depth: int = 0) -> Shape:
    """Return a shape that also holds the value: the same object if the value fits already."""
    if value is None or shape is TEXT:
        return shape
    kind = type(value)
    if kind is not dict and kind is not list:
        found = _scalar_shape(value)
        return shape if found == shape else _merge_scalars(shape, found)
    if depth >= DEPTH_MAX:
        return TEXT
    is_object = kind is dict
    if isinstance(shape, Unseen):
        shape = {} if is_object else ListOf(UNSEEN)
    if isinstance(shape, dict) and is_object:
        return _widen_object(shape, value, depth)
    if isinstance(shape, ListOf | MapOf) and isinstance(shape, MapOf) == is_object:
        item = shape.item
        for each in value.values() if is_object else value:
            item = widen(item, each, depth + 1)
        return shape if item is shape.item else type(shape)(item)
    return TEXT


def _widen_object(shape: dict[str, Shape], value: dict[str, Any], depth: int) -> Shape:
    changed = {}
    for name, each in value.items():
        known = shape.get(name)
        wider = widen(UNSEEN if known is None else known, each, depth + 1)
        if wider is not known:
            changed[name] = wider
    if not changed:
        return shape
    shape = shape | changed
    if not depth:
        return shape if len(shape) <= COLUMNS_MAX else TEXT
    has_nul = any("\0" in name for name in changed)  # Arrow's C interface would cut the name
    return TEXT if has_nul or _count_fields(shape) > NESTED_FIELDS_MAX else shape


def _count_fields(shape: Shape) -> int:
    """The number of scalar fields at any depth; at least 1."""
    if isinstance(shape, dict):
        return sum(map(_count_fields, shape.values())) or 1
    return _count_fields(shape.item) if isinstance(shape, ListOf | MapOf) else 1


def _scalar_shape(value: Any) -> Shape:
    kind = type(value)
    if kind is int and abs(value) >= EXACT_MAX:
        return "large int" if -(2**63) <= value < 2**63 else TEXT
    if kind is dt.datetime and value.tzinfo is None:
        return "naive datetime"
    if kind is dt.time and value.tzinfo is not None:
        return TEXT
    if kind is Decimal and value.is_finite():
        return _digits(max(value.adjusted() + 1, 0), max(-value.as_tuple().exponent, 0))
    return SCALARS.get(kind, TEXT)


def _digits(whole: int, scale: int) -> Shape:
    return Digits(whole, scale) if whole + scale <= _PRECISION else TEXT


def _merge_scalars(shape: Shape, found: Shape) -> Shape:
    if isinstance(shape, Unseen) or (shape == "int" and found in ("float", "large int")):
        return found
    if found == "int" and shape in ("float", "large int"):
        return shape
    if isinstance(shape, Digits) and isinstance(found, Digits):
        wider = _digits(max(shape.whole, found.whole), max(shape.scale, found.scale))
        return shape if wider == shape else wider
    return TEXT


def finish(shape: Shape) -> Shape:
    """Replace the types that some libraries reject: null, and structs without fields."""
    if isinstance(shape, dict):
        return {name: TEXT if each == {} else finish(each) for name, each in shape.items()}
    if isinstance(shape, ListOf | MapOf):
        return type(shape)(TEXT if shape.item == {} else finish(shape.item))
    return shape.default if isinstance(shape, Unseen) else shape


def arrow_type(shape: Shape) -> Any:
    """The Arrow type that stores a shape."""
    match shape:
        case dict():
            return pa.struct([(name, arrow_type(each)) for name, each in shape.items()])
        case ListOf(item):
            return pa.list_(arrow_type(item))
        case MapOf(item):
            return pa.map_(pa.string(), arrow_type(item))
        case Digits(_, scale):
            return pa.decimal128(_PRECISION, scale)
        case Unseen():
            return pa.null()
        case _:
            return _ARROW[shape]


def shape_for(target: Any) -> Shape:
    """The shape in which to collect values before they are cast to an Arrow type."""
    kinds = pa.types
    if kinds.is_struct(target):
        return {field.name: shape_for(field.type) for field in target}
    if kinds.is_map(target):
        return MapOf(shape_for(target.item_type))
    if kinds.is_list(target) or kinds.is_large_list(target) or kinds.is_fixed_size_list(target):
        return ListOf(shape_for(target.value_type))
    if kinds.is_integer(target):
        return "int"
    if kinds.is_floating(target):
        return "float"
    if kinds.is_temporal(target) or target in (pa.binary(), pa.large_binary(), pa.binary_view()):
        return UNSEEN
    return "bool" if kinds.is_boolean(target) else TEXT  # a cast from text never rounds a decimal


def to_array(values: list[Any], shape: Shape) -> tuple[Any, Shape]:
    """Convert values to an Arrow array; also return the shape, widened as they require."""
    for value in values:
        shape = widen(shape, value)
    return pa.array([_conform(value, shape) for value in values], arrow_type(shape)), shape


def _conform(value: Any, shape: Shape) -> Any:
    if value is None or type(value) is str:
        return value
    if type(shape) is str:
        return to_text(value) if shape is TEXT else value
    if isinstance(shape, dict):
        return {name: _conform(each, shape[name]) for name, each in value.items()}
    if isinstance(shape, ListOf):
        return [_conform(each, shape.item) for each in value]
    if isinstance(shape, MapOf):
        return [(name, _conform(each, shape.item)) for name, each in value.items()]
    return value


def to_text(value: Any) -> str:
    """Format a value as JSON, or as the string that represents it in JSON; or raise TypeError."""
    if isinstance(value, dict | list | int | float):
        return to_json(value)
    if isinstance(value, dt.date | dt.time):
        return value.isoformat()
    if isinstance(value, dt.timedelta):
        sign, size = "-" * (value.days < 0), abs(value)
        return f"{sign}P{size.days}DT{size.seconds}.{size.microseconds:06}S"
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, Decimal | UUID):
        return str(value)
    raise TypeError(f"{type(value).__name__} has no JSON form")


to_json = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), default=to_text).encode
