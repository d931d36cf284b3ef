"""One interface to pydantic and msgspec; msgspec also serves dataclasses and built-in types."""

from __future__ import annotations

import dataclasses
import datetime as dt
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, get_args, get_origin, get_type_hints
from uuid import UUID

from streambus_client._codecs.base import check_instance, import_extra
from streambus_client._codecs.subclasses import decode_hook, encode_hook, schema_hook, unfrozen

if TYPE_CHECKING:
    from collections.abc import Callable

_AVRO_NATIVE = (bytes, unfrozen(dt.datetime), unfrozen(dt.date), dt.time, UUID, Decimal)
_EMPTY_FACTORIES = (list, dict, set, frozenset, tuple)


class Model(NamedTuple):
    """The conversions of one type. The ``from`` functions validate their input."""

    to_json: Callable[[Any], bytes]
    from_json: Callable[[bytes], Any]
    to_builtins: Callable[[Any], Any]
    from_builtins: Callable[[Any], Any]
    json_schema: Callable[[], dict[str, Any]]
    default_json_schema: Callable[[], dict[str, Any]]
    """The schema that the library generates without options."""
    try_part: Callable[[str, Any, Any, Any], object]
    """Serializes only one part of a value; takes "json" or "python", the value, step and part."""


class Field(NamedTuple):
    """A model's field, under its serialized name; ``default`` may be a library's sentinel."""

    name: str
    annotation: Any
    default: Any


def is_model(annotation: Any) -> bool:
    """Whether a type is a dataclass, a pydantic model or a msgspec struct."""
    cls = get_origin(annotation) or annotation
    marks = ("__dataclass_fields__", "__pydantic_fields__", "__struct_fields__")
    return isinstance(cls, type) and any(hasattr(cls, mark) for mark in marks)


def uses_pydantic(annotation: Any) -> bool:
    """Whether pydantic, rather than msgspec, converts a type."""
    arguments = get_args(annotation)
    return hasattr(annotation, "__pydantic_fields__") or any(map(uses_pydantic, arguments))


def model_of(annotation: Any) -> Model:
    """Prepare the conversions of a type, with pydantic if it names a pydantic model."""
    if uses_pydantic(annotation):
        adapter = import_extra("pydantic", "pydantic", repr(annotation)).TypeAdapter(annotation)
        adapter.rebuild(raise_errors=False)  # for models with defer_build
        # The adapter's own methods cost as much again as a small model's conversion.
        write, read = adapter.serializer, adapter.validator
        return Model(
            lambda value: write.to_json(value, by_alias=True, round_trip=True, warnings="error"),
            read.validate_json,
            lambda value: write.to_python(value, by_alias=True, round_trip=True, warnings="error"),
            lambda datum: read.validate_python(datum, strict=False),
            partial(adapter.json_schema, mode="serialization"),
            adapter.json_schema,
            _try_pydantic_part,
        )
    msgspec = import_extra("msgspec", "msgspec", repr(annotation))
    encode = msgspec.json.Encoder(enc_hook=encode_hook).encode
    schema = partial(msgspec.json.schema, annotation, schema_hook=schema_hook)
    to_builtins = partial(msgspec.to_builtins, builtin_types=_AVRO_NATIVE, enc_hook=encode_hook)

    def from_builtins(datum: Any) -> Any:
        if dt.date not in _AVRO_NATIVE:  # in frozen time, fastavro creates freezegun's dates
            datum = to_builtins(datum)
        return msgspec.convert(datum, annotation, dec_hook=decode_hook)

    return Model(
        encode,
        msgspec.json.Decoder(annotation, dec_hook=decode_hook).decode,
        to_builtins,
        from_builtins,
        schema,
        schema,
        lambda _mode, _value, _step, part: encode(part),
    )


def _try_pydantic_part(mode: str, value: Any, step: Any, part: Any) -> None:
    if serializer := getattr(value, "__pydantic_serializer__", None):  # it knows the field's type
        include = {step.removeprefix(".")}
    else:
        adapter = import_extra("pydantic", "pydantic", "pydantic").TypeAdapter(Any)
        serializer, value, include = adapter.serializer, part, None
    serialize = serializer.to_json if mode == "json" else serializer.to_python
    serialize(value, include=include, round_trip=True, warnings="error")


def check_class(value: object, annotation: Any) -> None:
    """Raise TypeError if a model is declared, and its schema cannot describe the value."""
    if type(value) is not annotation and is_model(annotation):
        cls = get_origin(annotation) or annotation
        check_instance(value, cls)
        if type(value) is not cls and len(fields_of(type(value))) > len(fields_of(cls)):
            known = {each.name for each in fields_of(cls)}
            added = ", ".join(e.name for e in fields_of(type(value)) if e.name not in known)
            raise TypeError(f"{type(value).__name__} has fields that {cls.__name__} lacks: {added}")


def fields_of(cls: Any) -> list[Field]:
    """List the serialized fields of a model."""
    if hasattr(cls, "__pydantic_fields__"):
        return [
            Field(each.serialization_alias or name, each.annotation, _default(each))
            for name, each in cls.__pydantic_fields__.items()
            if not each.exclude
        ]
    if hasattr(cls, "__struct_fields__"):
        fields = import_extra("msgspec", "msgspec", repr(cls)).structs.fields(cls)
        config = cls.__struct_config__
        tag = [] if config.tag is None else [Field(config.tag_field, type(config.tag), config.tag)]
        return [*tag, *(Field(each.encode_name, each.type, _default(each)) for each in fields)]
    hints = get_type_hints(cls)
    return [Field(each.name, hints[each.name], _default(each)) for each in dataclasses.fields(cls)]


def _default(field: Any) -> Any:
    """A field's constant default. Other factories, such as ``uuid4``, would vary the schema."""
    return field.default_factory() if field.default_factory in _EMPTY_FACTORIES else field.default
