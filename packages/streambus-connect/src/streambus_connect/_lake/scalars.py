"""The column types that a user can declare, and exact conversions of JSON values to them. Pure."""

from __future__ import annotations

import re
import struct
from base64 import b64decode
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from decimal import ROUND_FLOOR, Context, Decimal, Inexact, InvalidOperation
from enum import StrEnum
from functools import partial
from types import NoneType
from typing import Any

import msgspec
import pyarrow as pa

from streambus_client.inputs.numbers import DOUBLE_DIGITS, prints_as
from streambus_connect._rows.changes import to_json
from streambus_connect._rows.raw import RawText, RawTime, plain
from streambus_connect._rows.reader import exact_doubles
from streambus_connect.errors import ConfigError

NATIVE = {pa.string(): str, pa.bool_(): bool, pa.int64(): int}
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MARK_KEY, _ORIGIN_KEY = b"streambus.type", b"streambus.origin"
_SOURCE_KEY, _UNIT_KEY = b"streambus.field", b"streambus.unit"
_MICROSECOND_DIGITS = {b"s": 6, b"ms": 3, b"us": 0, b"ns": -3}
_FLOOR = Context(rounding=ROUND_FLOOR)
_NANOSECONDS = re.compile(r"(?<=\.\d{6})\d+")
_TYPES = {
    "string": pa.string(),
    "long": pa.int64(),
    "integer": pa.int32(),
    "double": pa.float64(),
    "boolean": pa.bool_(),
    "binary": pa.binary(),
    "date": pa.date32(),
    "timestamp": pa.timestamp("us", "UTC"),
    "timestamp_ntz": pa.timestamp("us"),
}
NOT_FINITE = ("NaN", "Infinity", "-Infinity")
_NUMBER = re.compile(r"-?[0-9]+(\.[0-9]+)?([eE][-+]?[0-9]+)?")
_TIMESTAMP = re.compile(r"[\d-]{10}[T ]\d\d:\d\d(:\d\d(\.\d{1,6}0*)?)?(Z|[-+][\d:]+)?")


class Mark(StrEnum):
    """Stored in a field's metadata. A field without one has a type that a user or schema chose."""

    JSON = "json"
    """The field holds any value as JSON text."""
    TEXT = "text"
    """The field holds strings unchanged, and other values as JSON text."""
    INFERRED = "inferred"
    """The type may widen."""
    INTEGRAL = "integral"
    """The type may widen, but not to a double, which would round the field's large integers."""
    PROVISIONAL = "provisional"
    """No value has revealed the type yet."""


def marked(name: str, kind: Any, mark: Mark) -> Any:
    """A nullable field with a mark."""
    return pa.field(name, kind, metadata={_MARK_KEY: mark.value})


def mark_of(field: Any) -> str | None:
    """A field's `Mark`."""
    return (field.metadata or {}).get(_MARK_KEY, b"").decode() or None


def from_schema(field: Any) -> Any:
    """Note that a writer's schema has chosen a field's type."""
    return field.with_metadata((field.metadata or {}) | {_ORIGIN_KEY: b"schema"})


def is_from_schema(field: Any) -> bool:
    """Whether a writer's schema has chosen a field's type."""
    return _ORIGIN_KEY in (field.metadata or ())


def moved(field: Any, name: str) -> Any:
    """A column of this name for a field's values."""
    if name == field.name:
        return field
    return field.with_name(name).with_metadata((field.metadata or {}) | {_SOURCE_KEY: field.name})


def source_of(field: Any) -> str:
    """The name that a column's values have in records."""
    return str((field.metadata or {}).get(_SOURCE_KEY, b"").decode() or field.name)


def declared_field(name: str, kind: str) -> Any:
    """The field for an entry of the setting ``columns``. The types have Delta's names."""
    if kind in (Mark.JSON, Mark.TEXT):
        return marked(name, pa.string(), Mark(kind))
    if match := re.fullmatch(r"timestamp\(([mun]?s)\)", kind):
        return pa.field(name, _TYPES["timestamp"], metadata={_UNIT_KEY: match[1]})
    if match := re.fullmatch(r"decimal\(([1-9]\d?), ?(\d+)\)", kind):
        precision, scale = map(int, match.groups())
        if scale <= precision <= 38:
            return pa.field(name, pa.decimal128(precision, scale))
    if kind not in _TYPES:
        others = "timestamp(s|ms|us|ns), text, json, or decimal(P,S) with up to 38 digits"
        choices = f"{', '.join(_TYPES)}, {others}"
        raise ConfigError("columns", f"has the type {kind!r}", remedy=f"use {choices}")
    return pa.field(name, _TYPES[kind])


def encoded(values: list[Any], field: Any) -> list[Any]:
    """Convert values to text, if the field's type asks for that."""
    if (mark := mark_of(field)) in (Mark.JSON, Mark.TEXT):
        kept = (NoneType, str, RawText) if mark == Mark.TEXT else (NoneType,)
        return [each if type(each) in kept else to_json(each).decode() for each in values]
    if unit := (field.metadata or {}).get(_UNIT_KEY):
        return [_instant(_MICROSECOND_DIGITS[unit], plain(each)) for each in values]
    return values


def without_raw(values: list[Any], kind: Any) -> list[Any]:
    """Give raw values the form that a column of this type needs."""
    is_decoded = pa.types.is_binary(kind) or pa.types.is_floating(kind)
    own = (RawText,) if is_decoded else (RawTime,) if pa.types.is_temporal(kind) else ()
    return [each.standard if type(each) in own else plain(each) for each in values]


def _instant(digits: int, value: Any) -> Any:
    """Cut a time to microseconds. Other values stay, and are refused later."""
    if type(value) in (int, Decimal) or (type(value) is str and _NUMBER.fullmatch(value)):
        with suppress(ArithmeticError):
            count = _FLOOR.quantize(_FLOOR.scaleb(Decimal(value), digits), 1)
            return (EPOCH + timedelta(microseconds=int(count))).isoformat()
    return _NANOSECONDS.sub("", value) if type(value) is str else value


def _require(condition: object) -> None:
    if not condition:
        raise ValueError


def _integer(value: Any) -> int:
    if type(value) is str:  # Protobuf's JSON puts 64-bit integers in quotes
        _require(value == str(int(value)))
    else:
        _require(-(2**63) <= value < 2**63 and value == int(value))
    return int(value)


def _float(is_double: bool, value: Any) -> float:
    """Accept a fraction only if the float prints as the same digits."""
    number = float(text := str(value))
    if type(value) is str:
        _require(value in NOT_FINITE)
    elif not is_double or len(text) > DOUBLE_DIGITS or "E" in text:
        if not is_double:
            [number] = struct.unpack("f", struct.pack("f", number))
        _require(number == value if type(value) is int else prints_as(number, text))
    return number


def plain_doubles(texts: tuple[msgspec.Raw, ...]) -> list[float | None] | None:
    """Decode JSON numbers at once, if all are short or print as they were written."""
    text = msgspec.json.encode(texts)
    numbers = msgspec.json.decode(text, type=list[float | None])
    is_short = max(map(len, texts)) <= DOUBLE_DIGITS and b"e" not in text.lower()
    return numbers if is_short or msgspec.json.encode(numbers) == text else None


def _decimal(context: Context, unit: Decimal, value: Any) -> Decimal:
    _require(_NUMBER.fullmatch(str(value)))
    return context.quantize(Decimal(value), unit)


def _timestamp(has_zone: bool, text: str) -> datetime:
    """Debezium also ends a timestamp without a zone with ``Z``."""
    moment = datetime.fromisoformat(text if has_zone else text.removesuffix("Z"))
    _require(_TIMESTAMP.fullmatch(text) and (moment.tzinfo is not None) == has_zone)
    return moment


def scalar_array(values: list[Any], classes: set[type], kind: Any) -> Any:
    """Convert values, which have these classes, without changing any; or raise a `MALFORMED`."""
    kinds = pa.types
    native = int if kinds.is_integer(kind) else NATIVE.get(kind)
    if classes <= {native}:
        return pa.array(values, kind)
    _require(classes <= {int, Decimal, str})
    if kind == pa.float64() and (numbers := exact_doubles(values)):
        return pa.array(numbers, kind)
    convert: Any
    if native is int:
        convert = _integer
    elif kinds.is_floating(kind):
        convert = partial(_float, kind == pa.float64())
    elif kinds.is_decimal(kind):
        context = Context(kind.precision, traps=[Inexact, InvalidOperation])
        convert = partial(_decimal, context, Decimal(1).scaleb(-kind.scale))
    elif kinds.is_timestamp(kind):
        convert = partial(_timestamp, kind.tz is not None)
    else:
        convert = {
            pa.date32(): lambda text: date.fromisoformat(text.removesuffix("Z")),
            pa.binary(): partial(b64decode, validate=True),
        }[kind]
    return pa.array([None if each is None else convert(each) for each in values], kind)
