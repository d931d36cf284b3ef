"""Keeps the branches of Avro unions, which their fields may not show.

A *mark* is the path to a value in a union, and then the name of its class.
"""

from __future__ import annotations

from contextlib import suppress
from enum import EnumType
from functools import reduce
from operator import getitem
from types import NoneType
from typing import TYPE_CHECKING, Any, Literal, get_args, get_origin
from uuid import UUID

from streambus_client._codecs.annotations import alternatives, attributes_of, has_attributes
from streambus_client._codecs.avro import Avro
from streambus_client._codecs.models import is_model, model_of
from streambus_client._codecs.topic import unwrap

if TYPE_CHECKING:
    from streambus_client._codecs.base import Codec


def _unions(annotation: Any) -> list[list[Any]]:
    """List the alternatives, except None, at each place in a type."""
    found, seen, pending = [], [], [annotation]
    while pending:
        found.append([each for each, _ in alternatives(pending.pop()) if each is not NoneType])
        for each in found[-1]:
            if each not in seen:
                seen.append(each)
                pending += get_args(each)
                if has_attributes(cls := get_origin(each) or each):
                    pending += (field.annotation for field in attributes_of(cls).values())
    return found


def _has_tag(cls: Any) -> bool:
    fields = attributes_of(get_origin(cls) or cls).values() if is_model(cls) else ()
    return hasattr(cls, "__struct_fields__") or any(
        get_origin(each.annotation) is Literal and len(get_args(each.annotation)) == 1
        for each in fields
    )


class Branches:
    """The classes in a topic's Avro unions that have no tag to tell them from the other members."""

    def __init__(self, *codecs: Codec[Any]) -> None:
        inner = (unwrap(each)[0] for each in codecs)
        unions = [
            union for each in inner if isinstance(each, Avro) for union in _unions(each._type)
        ]
        self.classes = {
            cls
            for union in unions
            for cls in union
            if len(union) > 1
            and (is_model(cls) or isinstance(cls, EnumType) or cls is UUID)
            and not _has_tag(cls)
        }
        self._builders = {cls.__name__: model_of(cls).from_builtins for cls in self.classes}

    def marks(self, value: Any, path: tuple[Any, ...] = ()) -> list[Any]:
        """Mark the instances in a value, the innermost first."""
        cls: Any = type(value)
        parts: Any = ()
        if cls is list or cls is tuple:
            parts = enumerate(value)
        elif cls is dict:
            parts = value.items()
        elif hasattr(cls, "__pydantic_fields__") or hasattr(cls, "__dataclass_fields__"):
            parts = [
                (each.stored_name, getattr(value, name))
                for name, each in attributes_of(cls).items()
            ]
        found = []
        for step, each in parts:
            if type(each) not in (str, int, float, bool, NoneType):
                found += self.marks(each, (*path, step))
        return [*found, (*path, cls.__name__)] if cls in self.classes else found

    def build(self, plain: Any, marks: list[Any]) -> None:
        """Replace the marked parts by instances, unless an edit has made them something else."""
        for *path, step, name in marks:
            with suppress(LookupError, TypeError, ValueError):
                parent = reduce(getitem, path, plain)
                parent[step] = self._builders[name](parent[step])
