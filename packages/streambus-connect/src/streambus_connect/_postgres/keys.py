"""Reproduces the bytes of Debezium's keys, on which partitions and compaction depend. Pure."""

from __future__ import annotations

import re
from contextlib import suppress
from decimal import Decimal
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from streambus_connect._plugin import Json
    from streambus_connect._postgres.catalog import Type
    from streambus_connect._postgres.values import Encoding

_ESCAPES = re.compile(rb"\\u00..|\\.|[\xf0-\xf4]...")
_CONSTANT = re.compile(r"'((?:[^']|'')*)'::[^']+|([\d.]+)|([tf])\w{3,4}")
"""A quoted literal, a number, or a boolean, whose text is its first letter."""
_COMPUTED = {
    **dict.fromkeys(("int2", "int4", "int8", "numeric", "float4", "float8"), "0"),
    **dict.fromkeys(("text", "varchar", "bpchar"), ""),
    "uuid": "00000000-0000-0000-0000-000000000000",
    "date": "1970-01-01",
    "time": "00:00:00",
    "timestamp": "1970-01-01 00:00:00",
    "timestamptz": "1970-01-01 00:00:00+00",
}
"""What Debezium declares as the default of a column whose default calls a function."""


def _escape(match: re.Match[bytes]) -> bytes:
    if match[0].isascii():
        return match[0][:2] + match[0][2:].upper()
    units = match[0].decode().encode("utf-16-be").hex().upper()
    return f"\\u{units[:4]}\\u{units[4:]}".encode()


def java_json(value: Json) -> bytes:
    """Encode as Jackson does, with upper-case escapes and with surrogate pairs."""
    data = msgspec.json.encode(value)
    return data if data.isascii() and 0x5C not in data else _ESCAPES.sub(_escape, data)


def java_number(value: Json) -> Json:
    """Give a float the notation of Java's ``Double.toString``."""
    if not isinstance(value, float) or value == 0 or 1e-3 <= abs(value) < 1e7:
        return value
    digits, exponent = f"{Decimal(repr(value)).normalize():E}".split("E")
    return msgspec.Raw(f"{digits}{'' if '.' in digits else '.0'}E{int(exponent)}")


def key_field(name: str, kind: Type, encoding: Encoding, default: str | None) -> Json:
    """The schema of a key column, given the SQL of its default."""
    text = None
    if constant := _CONSTANT.fullmatch(default or ""):
        text = "".join(constant.groups("")).replace("''", "'")
    elif default:
        text = _COMPUTED.get(kind.name)
    if text is not None and encoding.type != "struct":
        with suppress(ValueError):
            text = f"{Decimal(text):.{kind.scale}f}" if kind.scale else text
            value = java_number(encoding.convert(text))
            return encoding.schema(optional=False, default=value, field=name)
    return encoding.schema(optional=False, field=name)
