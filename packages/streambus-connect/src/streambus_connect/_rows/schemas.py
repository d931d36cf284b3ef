"""Replaces the encodings that only a schema explains, such as days since 1970, by text. Pure."""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Callable
from contextlib import suppress
from datetime import date
from decimal import Decimal
from functools import partial, reduce
from typing import Any, TypeAlias

from streambus_connect._rows.changes import Row, placeholders, to_json
from streambus_connect._rows.raw import with_standard

Convert: TypeAlias = Callable[[Any], Any]

_EPOCH = date(1970, 1, 1).toordinal()
_DAYS_IN_400_YEARS = 146_097
_INFINITE = {9223372036825200000: "infinity", -9223372036832400000: "-infinity"}
_INFINITE |= {2**63 - 1: "infinity", -(2**63): "-infinity"}  # in microseconds
_SCALE_MAX = 2**17
_LIMITS_AND_NOTES = ("min", "max", "exclusive", "title", "description", "default")
"""The prefixes of the JSON Schema keywords that do not affect a value's encoding."""


def _day(days: int) -> str:
    cycles, rest = divmod(days, _DAYS_IN_400_YEARS)  # Python's calendar has only 9,999 years
    day = date.fromordinal(_EPOCH + rest)
    year = day.year + 400 * cycles
    return format(year, "04" if year in range(10_000) else "+05") + day.isoformat()[4:]


def _time(digits: int, ticks: int) -> str:
    seconds, fraction = divmod(ticks, 10**digits)
    text = f"{seconds // 3600:02d}:{seconds // 60 % 60:02}:{seconds % 60:02}.{fraction:0{digits}}"
    return text.rstrip("0").rstrip(".") + "Z"


def _timestamp(digits: int, ticks: int) -> str:
    days, rest = divmod(ticks, 86_400 * 10**digits)
    return _INFINITE.get(ticks) or f"{_day(days)}T{_time(digits, rest)}"


def _duration(microseconds: int) -> str:
    hours, seconds = divmod(Decimal(microseconds).scaleb(-6), 3600)  # both keep the sign
    return f"PT{hours}H{seconds}S" if hours else f"PT{seconds}S"


def _decimal(scale: int, value: Any) -> str:
    if not isinstance(value, str):  # the converter's `decimal.format=NUMERIC`
        return str(value)
    if abs(scale) > _SCALE_MAX:
        raise ValueError(f"the scale {scale} is out of range")
    unscaled = Decimal(int.from_bytes(b64decode(value, validate=True), signed=True))
    return format(Decimal(f"{unscaled}e{-scale}"), "f")


_LOGICAL: dict[str, Convert] = {
    "org.apache.kafka.connect.data.Date": lambda days: _day(days) + "Z",
    "org.apache.kafka.connect.data.Time": partial(_time, 3),
    "org.apache.kafka.connect.data.Timestamp": partial(_timestamp, 3),
    "io.debezium.time.Date": lambda days: _day(days) + "Z",
    "io.debezium.time.Time": partial(_time, 3),
    "io.debezium.time.MicroTime": partial(_time, 6),
    "io.debezium.time.NanoTime": partial(_time, 9),
    "io.debezium.time.Timestamp": partial(_timestamp, 3),
    "io.debezium.time.MicroTimestamp": partial(_timestamp, 6),
    "io.debezium.time.NanoTimestamp": partial(_timestamp, 9),
    "io.debezium.time.MicroDuration": _duration,
    "io.debezium.data.VariableScaleDecimal": lambda each: _decimal(each["scale"], each["value"]),
    "local-timestamp-millis": partial(_timestamp, 3),
    "local-timestamp-micros": partial(_timestamp, 6),
    "timestamp-nanos": partial(_timestamp, 9),
}


def _struct(fields: dict[str, Convert], row: Row) -> Row:
    unchanged = placeholders(row)
    for name, convert in fields.items():
        if row.get(name) is not None and name not in unchanged:
            row[name] = convert(row[name])
    return row


def each_item(convert: Convert, value: Any) -> Any:
    """Convert a value, or the items of an array of any dimension. Nulls stay."""
    if isinstance(value, list):
        return [each_item(convert, each) for each in value]
    return None if value is None else convert(value)


def connect_converter(schema: Any) -> Convert | None:
    """Compile a Kafka Connect schema; None if its values need no conversion."""
    name = schema.get("name")
    if name == "org.apache.kafka.connect.data.Decimal":
        return partial(_decimal, int(schema["parameters"]["scale"]))
    if name in _LOGICAL:
        return lambda value: value if isinstance(value, str) else _LOGICAL[name](value)
    if schema["type"] == "array" and (item := connect_converter(schema["items"])):
        return partial(each_item, item)
    found = {each["field"]: connect_converter(each) for each in schema.get("fields", ())}
    fields = {field: convert for field, convert in found.items() if convert}
    return partial(_struct, fields) if fields else None


def distinct_branches(branches: list[Any]) -> list[Any]:
    """A JSON Schema union's branches besides null. A widened one repeats a type for each limit."""
    found = []
    for each in branches:
        keywords = each if isinstance(each, dict) else {}
        kept = {key: it for key, it in keywords.items() if not key.startswith(_LIMITS_AND_NOTES)}
        if kept.get("type") != "null" and kept not in found:
            found.append(kept)
    return found


def resolved(root: Any, schema: Any) -> Any:
    """Follow a JSON Schema's reference within its document. An unknown target allows any value."""
    match schema:
        case {"$ref": str(pointer)} if pointer.partition("/")[0] == "#":
            steps = pointer.split("/")[1:]
            return reduce(lambda at, x: at.get(x, {}) if type(at) is dict else {}, steps, root)
    return schema


def _is_instance(schema: Any, row: Row) -> bool:
    """Whether an object has the field names and tags of a class."""
    fields = schema.get("properties", {})
    is_open = schema.get("additionalProperties") is not False or "patternProperties" in schema
    tags = {x: y["const"] for x, y in fields.items() if type(y) is dict and "const" in y}
    return (
        row.keys() >= set(schema.get("required", ()))
        and (is_open or row.keys() <= fields.keys())
        and all(row.get(name, tag) == tag for name, tag in tags.items())
    )


def _with_bytes(root: Any, schema: Any, value: Any) -> Any:
    """Give the bytes at all levels of a JSON value their standard form."""
    if type(schema) is not dict:
        return value
    inner = partial(_with_bytes, root)
    if (target := resolved(root, schema)) is not schema:
        value = inner(target, value)
    for keyword in ("anyOf", "oneOf", "allOf"):
        for each in schema.get(keyword, ()):
            value = inner(each, value)
    if type(value) is str and schema.get("format") == "binary":
        return with_standard(value, b64encode(value.encode()).decode())
    if type(value) is list:
        first = dict(enumerate(schema.get("prefixItems", ())))
        return [inner(first.get(at, schema.get("items")), each) for at, each in enumerate(value)]
    if type(value) is dict and _is_instance(schema, value):
        fields, other = schema.get("properties", {}), schema.get("additionalProperties")
        return {key: inner(fields.get(key, other), each) for key, each in value.items()}
    return value


def json_converter(schema: Any) -> Convert | None:
    """Compile a JSON Schema. Pydantic writes bytes as text, which could be mistaken for base64."""
    if b'"format":"binary"' not in to_json(schema):
        return None
    convert = _base64_converter(schema) or (lambda value: value)
    return lambda value: convert(_with_bytes(schema, schema, value))


def _base64_converter(schema: Any) -> Convert | None:
    """Convert the bytes outside unions and references, which are base64 in any column."""
    match schema:
        case {"format": "binary"}:
            return lambda text: b64encode(text.encode()).decode()
        case {"anyOf": list(branches)} if len(distinct := distinct_branches(branches)) == 1:
            return partial(each_item, item) if (item := _base64_converter(distinct[0])) else None
        case {"type": "array", "items": inner}:
            return partial(each_item, item) if (item := _base64_converter(inner)) else None
        case {"type": "object", "properties": dict(found)}:
            fields = {name: it for name, each in found.items() if (it := _base64_converter(each))}
            return partial(_struct, fields) if fields else None
    return None


def _avro_union(branches: list[Convert], named: dict[str, Convert], value: Any) -> Any:
    """The registry names a value's branch only if another branch would accept the value too."""
    fields = value
    name = value.get("@type") if type(value) is dict else None
    if type(name) is str and (branch := named.get(name) or named.get(f".{name}")):
        branches, fields = [branch], {x: y for x, y in value.items() if x != "@type"}
    for convert in branches:
        with suppress(ValueError, LookupError, TypeError, AttributeError):  # another branch's value
            value = with_standard(value, convert(fields))
    return value


def avro_converter(schema: Any, named: dict[str, Convert], namespace: str = "") -> Convert:
    """Compile an Avro schema, for the registry's JSON, which has one character for each byte.

    ``named`` collects the schema's named types.
    """
    if isinstance(schema, list):
        branches = [avro_converter(each, named, namespace) for each in schema if each != "null"]
        if len(branches) > 1:
            return partial(_avro_union, branches, named)
        return branches[0] if branches else lambda value: value
    schema = schema if isinstance(schema, dict) else {"type": schema}
    kind, name = schema["type"], schema.get("name", schema["type"])
    name = name if "." in name else f"{schema.get('namespace', namespace)}.{name}"
    inner = partial(avro_converter, named=named, namespace=name.rpartition(".")[0])
    fields = {each["name"]: inner(each["type"]) for each in schema.get("fields", ())}
    item = inner(schema.get("items") or schema.get("values") or [])
    logical = _LOGICAL.get(schema.get("connect.name") or schema.get("logicalType"))

    def convert(value: Any) -> Any:
        if value is None or schema.get("logicalType") == "decimal":
            return value
        if kind in ("float", "double"):
            return {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}.get(value, value)
        if kind in ("bytes", "fixed"):
            return b64encode(value.encode("latin-1")).decode()
        if kind == "array":
            return list(map(item, value))
        if (kind == "record" and value.keys() != fields.keys()) or (
            kind == "enum" and value not in schema["symbols"]
        ):
            raise ValueError(f"the value is not a {name}")
        if kind in ("record", "map"):
            value = {key: fields.get(key, item)(each) for key, each in value.items()}
        elif "name" not in schema and name in named:
            return named[name](value)
        return logical(value) if logical and not isinstance(value, str) else value

    if "name" in schema:
        named[name] = convert
    return convert
