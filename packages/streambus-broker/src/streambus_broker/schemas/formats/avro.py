"""Avro: schemas are read and compared by Apache's library, which forgives more than Java does.

So names and defaults are checked here as well: a schema that Java refuses would stop its readers.
"""

from __future__ import annotations

import io
import json
import re
import warnings
from typing import TYPE_CHECKING, Any

import avro.compatibility
import avro.constants
import avro.io
import avro.name
import avro.schema
from avro.errors import AvroException

from streambus_broker.schemas.formats import InvalidSchemaError
from streambus_broker.schemas.formats.plain import to_json
from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from streambus_broker.schemas.formats import Source

PRIMITIVE = frozenset({"null", "boolean", "int", "long", "float", "double", "bytes", "string"})
_NAMED = frozenset({"record", "error", "enum", "fixed"})
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_VALUES_MAX = 1_000_000
"""Values of one record: an array of nothings takes no bytes, however long it is."""

warnings.simplefilter("ignore", avro.errors.IgnoredLogicalType)  # the base type counts then


class AvroSchema(NamedTuple):
    """A schema as the library has it, and as it was written."""

    schema: avro.schema.Schema
    written: Any


def parse(source: Source) -> AvroSchema:
    """See `Format`."""
    names = avro.name.Names()
    for _, text in source.others:
        _read(text, names)
    return _read(source.text, names)


def _read(text: str, names: avro.name.Names) -> AvroSchema:
    try:
        written = json.loads(text)
        schema = avro.schema.make_avsc_object(_respelled(written), names)
        _check(schema, set())
    except RecursionError:
        raise InvalidSchemaError("the schema is nested too deeply") from None
    except AvroException as error:
        raise InvalidSchemaError(str(error)) from error
    except (ValueError, TypeError, AttributeError, KeyError) as error:
        raise InvalidSchemaError(f"no Avro schema: {error}") from error
    return AvroSchema(schema, written)


def _respelled(schema: Any) -> Any:
    """Rewrite two forms that Java takes and the library does not.

    ``{"type": "a.Name"}`` is that name. An ``error`` is a record.
    """
    if isinstance(schema, list):
        return [_respelled(each) for each in schema]
    if not isinstance(schema, dict) or not isinstance(kind := schema.get("type"), str):
        return schema
    if kind in ("record", "error") and isinstance(schema.get("fields"), list):
        fields = [each | {"type": _respelled(each.get("type"))} for each in schema["fields"]]
        return schema | {"type": "record", "fields": fields}
    if inner := {"array": "items", "map": "values"}.get(kind):
        return schema | {inner: _respelled(schema.get(inner))}
    return schema if kind in avro.constants.VALID_TYPES else kind


def _check(schema: avro.schema.Schema, seen: set[int]) -> None:
    """Refuse names and defaults that the specification forbids, and write aliases in full.

    The library compares an alias with full names alone.
    """
    if id(schema) in seen:
        return
    seen.add(id(schema))
    if isinstance(schema, avro.schema.NamedSchema) and (aliases := schema.get_prop("aliases")):
        space = schema.fullname.rpartition(".")[0]
        schema.set_prop("aliases", [_full(str(each), space).removeprefix(".") for each in aliases])
    if isinstance(schema, avro.schema.RecordSchema):
        for field in schema.fields:
            if not _NAME.fullmatch(field.name):
                raise InvalidSchemaError(f"{field.name!r} is no name of a field: use A-Z a-z 0-9 _")
            if field.has_default and not _takes(field.type, field.default):
                raise InvalidSchemaError(
                    f"the default of field {field.name!r}, {json.dumps(field.default)}, is no"
                    f" {_named(field.type)}"
                )
            _check(field.type, seen)
    elif isinstance(schema, avro.schema.UnionSchema):
        for each in schema.schemas:
            _check(each, seen)
    elif isinstance(schema, avro.schema.ArraySchema):
        _check(schema.items, seen)
    elif isinstance(schema, avro.schema.MapSchema):
        _check(schema.values, seen)


def _takes(schema: avro.schema.Schema, value: Any) -> bool:
    """Whether a value in JSON is one of this type; of a union, of any branch (as of 1.12)."""
    kind = schema.type
    if kind == "union":
        return any(_takes(each, value) for each in schema.schemas)
    if kind in ("record", "error"):
        return isinstance(value, dict) and all(
            _takes(each.type, value[each.name]) if each.name in value else each.has_default
            for each in schema.fields
        )
    if kind == "array":
        return isinstance(value, list) and all(_takes(schema.items, each) for each in value)
    if kind == "map":
        return isinstance(value, dict) and all(_takes(schema.values, e) for e in value.values())
    if kind == "enum":
        return value in schema.symbols
    if kind in ("bytes", "string", "fixed"):
        return isinstance(value, str)
    if kind == "null":
        return value is None
    if kind == "boolean":
        return isinstance(value, bool)
    if kind in ("int", "long"):
        bits = 31 if kind == "int" else 63
        return type(value) is int and -(1 << bits) <= value < 1 << bits
    return type(value) in (int, float) or value in ("NaN", "Infinity", "-Infinity")


def _named(schema: avro.schema.Schema) -> str:
    return str(getattr(schema, "fullname", None) or schema.type)


def normal(parsed: AvroSchema) -> bytes:
    """See `Format`: names in full, keys in order; every meaningful attribute stays."""
    plain = _normal(parsed.written, "")
    return json.dumps(plain, sort_keys=True, separators=(",", ":")).encode()


def _normal(schema: Any, space: str) -> Any:
    if isinstance(schema, list):
        return [_normal(each, space) for each in schema]
    if isinstance(schema, str):
        return schema if schema in PRIMITIVE else _full(schema, space)
    kind = schema["type"]
    if not isinstance(kind, str):  # {"type": {"type": ...}}
        return _normal(kind, space)
    if kind in PRIMITIVE and len(schema) == 1:
        return kind
    made = dict(schema)
    if kind in _NAMED:
        name = made["name"]
        if "." not in name and made.get("namespace"):
            name = f"{made['namespace']}.{name}"
        made["name"] = name = _full(name, space)
        made.pop("namespace", None)
        space = name.rpartition(".")[0]
        if "aliases" in made:
            made["aliases"] = [_full(each, space) for each in made["aliases"]]
    if "fields" in made:
        made["fields"] = [each | {"type": _normal(each["type"], space)} for each in made["fields"]]
    for inner in ("items", "values"):
        if inner in made:
            made[inner] = _normal(made[inner], space)
    return made


def _full(name: str, space: str) -> str:
    return name if "." in name or not space else f"{space}.{name}"


def shown(parsed: AvroSchema, text: str) -> str:
    """See `Format`."""
    del parsed
    return text


def differences(reader: AvroSchema, writer: AvroSchema) -> list[str]:
    """See `Format`."""
    checker = avro.compatibility.ReaderWriterCompatibilityChecker()
    found = checker.get_compatibility(reader.schema, writer.schema)
    if found.compatibility is avro.compatibility.SchemaCompatibilityType.compatible:
        return []
    places = ", ".join(sorted(found.locations))
    kinds = dict.fromkeys(each.value.replace("_", " ") for each in found.incompatibilities)
    return [f"{', '.join(kinds)}: {'; '.join(sorted(found.messages))} (at {places})"]


class _Reader(avro.io.DatumReader):  # type: ignore[misc]  # the library has no types
    """Reads one record, and gives up if it has too many values."""

    values = 0

    def read_data(self, writers: Any, readers: Any, decoder: Any) -> Any:
        """Read a value, and count it."""
        self.values += 1
        if self.values > _VALUES_MAX:
            raise ValueError(f"the record has more than {_VALUES_MAX:,} values")
        if writers.type not in ("int", "long"):
            return super().read_data(writers, readers, decoder)
        start = decoder.reader.tell()
        try:
            return super().read_data(writers, readers, decoder)
        except (OverflowError, ValueError):  # a date or time that Python's calendar lacks
            decoder.reader.seek(start)
            return decoder.read_long()


def decode(parsed: AvroSchema, data: bytes) -> str:
    """See `Format`."""
    schema, stream = parsed.schema, io.BytesIO(data)
    try:
        value = _Reader(schema, schema).read(avro.io.BinaryDecoder(stream))
        left = len(data) - stream.tell()
        if left:
            raise ValueError(f"{left} bytes are left behind the record")
    except (AvroException, ArithmeticError, AssertionError, LookupError, TypeError) as error:
        raise ValueError(f"the bytes are no such record: {error}") from error
    return to_json(value)
