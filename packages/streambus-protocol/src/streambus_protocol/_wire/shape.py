"""Message schemas (shapes): type trees that are built once from NamedTuple declarations.

Field types map to msgpack as follows:

- ``Int8`` … ``UInt32``: an int within range.
- ``str``, ``bytes`` and ``bool``: themselves.
- ``X | None``: X or nil.
- ``tuple[X, ...]``: an array.
- ``dict[K, V]``: a map.
- Another NamedTuple: the array of its fields.
"""

from __future__ import annotations

import types
from functools import cache
from typing import Annotated, Any, TypeAlias, Union, get_args, get_origin, get_type_hints

from streambus_protocol._tuples import NamedTuple


class Range(NamedTuple):
    """Bounds of an int, inclusive."""

    low: int
    high: int


class Since(NamedTuple):
    """The API version that introduced a field."""

    version: int


Int8 = Annotated[int, Range(-(2**7), 2**7 - 1)]
Int16 = Annotated[int, Range(-(2**15), 2**15 - 1)]
Int32 = Annotated[int, Range(-(2**31), 2**31 - 1)]
Int64 = Annotated[int, Range(-(2**63), 2**63 - 1)]
UInt16 = Annotated[int, Range(0, 2**16 - 1)]
UInt32 = Annotated[int, Range(0, 2**32 - 1)]


class IntShape(NamedTuple):
    """An int from ``low`` to ``high``, inclusive."""

    low: int
    high: int


class ScalarShape(NamedTuple):
    """A str, bytes or bool."""

    type: type


class OptionalShape(NamedTuple):
    """The schema of a nullable field: a value of the inner type, or None."""

    inner: Shape


class ListShape(NamedTuple):
    """The schema of a repeated field: a tuple in the message, and an array on the wire."""

    inner: Shape


class MapShape(NamedTuple):
    """The schema of a map field, with the types of its keys and values."""

    key: Shape
    value: Shape


class Field(NamedTuple):
    """A field of a message, the version that introduced it, and its default in older versions."""

    name: str
    shape: Shape
    since: int
    default: Any


class MessageShape(NamedTuple):
    """The schema of a NamedTuple message. Fields are ordered by the version that added them."""

    type: type[tuple[Any, ...]]
    fields: tuple[Field, ...]

    def fields_in_version(self, version: int) -> tuple[Field, ...]:
        """Return the fields that exist in API version ``version``."""
        return tuple(field for field in self.fields if field.since <= version)


Shape: TypeAlias = IntShape | ScalarShape | OptionalShape | ListShape | MapShape | MessageShape


@cache
def message_shape(message_type: type[tuple[Any, ...]]) -> MessageShape:
    """Build a message's schema from its NamedTuple declaration.

    Raises:
        TypeError: the declaration is invalid; this is a programming error.
    """
    defaults: dict[str, Any] = getattr(message_type, "_field_defaults", {})
    fields: list[Field] = []
    for name, hint in get_type_hints(message_type, include_extras=True).items():
        notes = getattr(hint, "__metadata__", ())
        since = next((note.version for note in notes if isinstance(note, Since)), 0)
        default = defaults.get(name)
        if since and name not in defaults:
            raise TypeError(
                f"{message_type.__name__}.{name}: a field added in a later version needs a default"
            )
        if fields and since < fields[-1].since:
            raise TypeError(
                f"{message_type.__name__}.{name}: fields added in later versions must come last"
            )
        fields.append(Field(name, _shape(hint), since, default))
    return MessageShape(message_type, tuple(fields))


def _shape(hint: Any) -> Shape:
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        bounds = next((note for note in hint.__metadata__ if isinstance(note, Range)), None)
        return IntShape(*bounds) if bounds is not None else _shape(arguments[0])
    if origin in (Union, types.UnionType):
        return OptionalShape(_shape(next(one for one in arguments if one is not type(None))))
    if origin is tuple:
        return ListShape(_shape(arguments[0]))
    if origin is dict:
        return MapShape(_shape(arguments[0]), _shape(arguments[1]))
    if hint in (str, bytes, bool):
        return ScalarShape(hint)
    if isinstance(hint, type) and issubclass(hint, tuple):
        return message_shape(hint)
    raise TypeError(f"{hint!r} cannot be a field of a message; an int needs a width, as in Int32")


def newest_version(shape: Shape) -> int:
    """The version that introduced the latest field anywhere in the shape."""
    match shape:
        case MessageShape():
            return max(
                (max(field.since, newest_version(field.shape)) for field in shape.fields), default=0
            )
        case OptionalShape(inner) | ListShape(inner):
            return newest_version(inner)
        case MapShape(_, value):
            return newest_version(value)
        case _:
            return 0


@cache
def _downgrade_plan(message_type: type[tuple[Any, ...]], version: int) -> tuple[int, list[int]]:
    """Return the field count in ``version``, and the indexes of fields with newer nested fields."""
    present = message_shape(message_type).fields_in_version(version)
    changed = [at for at, field in enumerate(present) if newest_version(field.shape) > version]
    return len(present), changed


def downgrade(shape: Shape, value: Any, version: int) -> Any:
    """Recursively remove the fields that were added after API version ``version``."""
    match shape:
        case MessageShape():
            count, changed = _downgrade_plan(shape.type, version)
            fields = list(value[:count])
            for index in changed:
                fields[index] = downgrade(shape.fields[index].shape, fields[index], version)
            return fields
        case OptionalShape(inner):
            return None if value is None else downgrade(inner, value, version)
        case ListShape(inner):
            if len(value) > 1 and newest_version(inner) <= version:
                return value
            return [downgrade(inner, one, version) for one in value]
        case MapShape(_, inner):
            return {key: downgrade(inner, one, version) for key, one in value.items()}
        case _:
            return value
