"""Takes the type annotations of models apart, alike for all libraries."""

from __future__ import annotations

import dataclasses
from enum import Enum
from functools import lru_cache
from types import UnionType
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    Final,
    NamedTuple,
    NewType,
    NotRequired,
    Required,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

from streambus_client._codecs.models import is_model

if TYPE_CHECKING:
    from collections.abc import Iterator


class Attribute(NamedTuple):
    """A stored field: its serialized name, and its annotation with all constraints."""

    stored_name: str
    annotation: Any


@lru_cache(maxsize=1024)
def attributes_of(cls: Any) -> dict[str, Attribute]:
    """The fields that a model, ``TypedDict`` or ``NamedTuple`` stores, by their names in Python."""
    if hasattr(cls, "__pydantic_fields__"):
        return {
            name: Attribute(each.serialization_alias or name, each.rebuild_annotation())
            for name, each in cls.__pydantic_fields__.items()
            if not each.exclude
        }
    try:
        hints = get_type_hints(cls, include_extras=True)
    except NameError:  # pydantic also resolves the local names of a function
        hints = {}
    if hasattr(cls, "__struct_fields__"):
        names = dict(zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True))
    elif dataclasses.is_dataclass(cls):
        names = {f.name: f.name for f in dataclasses.fields(cls) if f.init or f.compare}
    else:
        names = {name: name for name in hints}
    return {name: Attribute(stored, hints.get(name, Any)) for name, stored in names.items()}


def has_attributes(cls: Any) -> bool:
    """Whether `attributes_of` applies to a class."""
    return is_model(cls) or hasattr(cls, "__required_keys__") or hasattr(cls, "_field_defaults")


def alternatives(annotation: Any, *metadata: Any) -> Iterator[tuple[Any, tuple[Any, ...]]]:
    """Yield the members of a union, or the only type, each with its ``Annotated`` metadata."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin in (Annotated, Final, Required, NotRequired):
        yield from alternatives(arguments[0], *arguments[1:], *metadata)
    elif origin in (Union, UnionType):
        for each in arguments:
            yield from alternatives(each, *metadata)
    elif isinstance(annotation, NewType):
        yield from alternatives(annotation.__supertype__, *metadata)
    elif type(annotation).__name__ == "TypeAliasType":
        yield from alternatives(annotation.__value__, *metadata)
    else:
        yield annotation, metadata


def classes_in(annotation: Any) -> Iterator[Any]:
    """Yield the models and enums that a type names, at any depth."""
    seen: dict[int, Any] = {}
    pending = [annotation]
    while pending:
        for each, _ in alternatives(pending.pop()):
            if id(each) not in seen:
                seen[id(each)] = each
                if isinstance(each, type) and (is_model(each) or issubclass(each, Enum)):
                    yield each
                if origin := get_origin(each):
                    pending += (origin, *get_args(each))
                elif has_attributes(each):
                    pending += (field.annotation for field in attributes_of(each).values())
