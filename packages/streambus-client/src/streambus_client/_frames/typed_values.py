"""Converts the keys and values of typed topics to plain dicts, lists and scalars."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Mapping, Sequence, Set
from decimal import Decimal
from enum import Enum
from functools import cache
from types import NoneType, UnionType
from typing import TYPE_CHECKING, Annotated, Any, Union, get_args, get_origin

from streambus_client._codecs.avro import Avro
from streambus_client._codecs.base import BytesCodec, StrCodec
from streambus_client._codecs.json import Json
from streambus_client._codecs.models import fields_of, is_model
from streambus_client._codecs.protobuf import Protobuf, is_message
from streambus_client._codecs.topic import unwrap
from streambus_client._frames.shapes import SCALARS, UNSEEN, Digits, ListOf, MapOf, Unseen

if TYPE_CHECKING:
    from streambus_client._codecs.base import Codec
    from streambus_client._frames.shapes import Shape

_PLAIN = frozenset((*SCALARS, Decimal, NoneType))
_TEXT = frozenset((str,))
_dataclass_fields = cache(dataclasses.fields)


def declared_shape(codec: Codec[Any]) -> Shape:
    """The shape that a codec declares, which gives even an empty topic its columns."""
    codec, _ = unwrap(codec)
    if isinstance(codec, BytesCodec | StrCodec):
        return SCALARS[bytes if isinstance(codec, BytesCodec) else str]
    if isinstance(codec, Protobuf):
        return _message_shape(codec._class.DESCRIPTOR, ())
    if isinstance(codec, Avro) and codec._type is None:
        fields = codec._parsed.get("fields", ()) if isinstance(codec._parsed, dict) else ()
        return {field["name"]: _avro_shape(field["type"]) for field in fields} or UNSEEN
    if isinstance(codec, Json | Avro):
        shape = _annotation_shape(codec._type, ())
        return {} if isinstance(shape, MapOf) or codec._type is dict else shape
    return UNSEEN


def _avro_shape(schema: Any) -> Shape:
    branches = schema if isinstance(schema, list) else [schema]
    is_map = any(isinstance(each, dict) and each["type"] == "map" for each in branches)
    return MapOf(UNSEEN) if is_map else UNSEEN


def _annotation_shape(annotation: Any, parents: tuple[Any, ...]) -> Shape:
    origin = get_origin(annotation)
    arguments = [each for each in get_args(annotation) if each not in (NoneType, ...)]
    if origin is Annotated or (origin in (Union, UnionType) and len(arguments) == 1):
        return _annotation_shape(arguments[0], parents)
    if origin in (list, set, frozenset, tuple, Sequence) and len(arguments) == 1:
        return ListOf(_annotation_shape(arguments[0], parents))
    if origin in (dict, Mapping) and len(arguments) == 2:
        return MapOf(_annotation_shape(arguments[1], parents))
    if is_model(annotation) and annotation not in parents:
        fields, parents = fields_of(origin or annotation), (*parents, annotation)
        if getattr(annotation, "__pydantic_root_model__", False):
            return _annotation_shape(fields[0].annotation, parents)
        return {each.name: _annotation_shape(each.annotation, parents) for each in fields}
    if annotation is Decimal:
        return Unseen(Digits(0, 0))
    return Unseen(SCALARS[annotation]) if origin is None and annotation in SCALARS else UNSEEN


def _message_shape(descriptor: Any, parents: tuple[Any, ...]) -> Shape:
    if descriptor in parents:
        return UNSEEN
    return {each.name: _field_shape(each, (*parents, descriptor)) for each in descriptor.fields}


def _field_shape(field: Any, parents: tuple[Any, ...]) -> Shape:
    message, default = field.message_type, field.default_value
    if message is not None and message.GetOptions().map_entry:
        return MapOf(_field_shape(message.fields_by_name["value"], parents))
    item = UNSEEN if message is None else _message_shape(message, parents)
    if default == []:
        return ListOf(item)
    return item if default is None else Unseen(SCALARS[type(default)])


def to_plain(value: Any) -> Any:
    """Convert a decoded value; raise ValueError if no column can hold it."""
    cls: Any = type(value)
    if cls in _PLAIN:
        return value
    if cls is list:
        return [each if type(each) in _PLAIN else to_plain(each) for each in value]
    if (fields := _fields(value)) is not None:
        plain = {}
        for name, each in fields:
            if type(each) in _PLAIN:
                plain[name] = each
            elif type(each).__name__ != "UnsetType":  # msgspec's absent field
                plain[name] = to_plain(each)
        return plain
    if isinstance(value, Enum):
        return to_plain(value.value)
    if hasattr(value, "model_dump"):
        return to_plain(value.model_dump(by_alias=True, round_trip=True))
    if hasattr(value, "get_secret_value"):  # its text is asterisks
        return to_plain(value.get_secret_value())
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if isinstance(value, Sequence | Set | deque) and not isinstance(value, str):
        return list(map(to_plain, value))
    if cls.__str__ is object.__str__:
        raise ValueError(f"no column type holds a {cls.__name__}")
    return str(value)  # a UUID, a URL, an IP address


def _fields(value: Any) -> list[tuple[str, Any]] | None:
    """The named parts of a value, including the defaults that its serializer would omit."""
    cls: Any = type(value)
    if cls is dict and _TEXT.issuperset(map(type, value)):
        return list(value.items())
    if hasattr(cls, "__dataclass_fields__"):
        if serializer := getattr(cls, "__pydantic_serializer__", None):
            return _fields(serializer.to_python(value, by_alias=True, round_trip=True))
        return [(each.name, getattr(value, each.name)) for each in _dataclass_fields(cls)]
    if hasattr(cls, "__struct_fields__"):
        config = cls.__struct_config__
        names = zip(cls.__struct_encode_fields__, cls.__struct_fields__, strict=True)
        tag = [] if config.tag is None else [(config.tag_field, config.tag)]
        return tag + [(name, getattr(value, attribute)) for name, attribute in names]
    if is_message(cls):
        return [
            (each.name, getattr(value, each.name))
            for each in cls.DESCRIPTOR.fields
            if not each.has_presence or value.HasField(each.name)
        ]
    if isinstance(value, Mapping):
        return [(str(to_plain(name)), each) for name, each in value.items()]
    return None
