"""Compiles the field types of messages into the decoders that validate every body.

As dataclasses and NamedTuples do, a function is written as source and compiled once for each
message and version. A body of a produce request is validated and built in half a microsecond, four
times faster than by calling a closure for each field. A decoder only detects that a body is
invalid; ``diagnosis`` then locates the fault. Nothing received ever becomes part of the source.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any

from streambus_protocol._wire.shape import (
    IntShape,
    ListShape,
    MapShape,
    MessageShape,
    OptionalShape,
    ScalarShape,
    Shape,
    message_shape,
)

if TYPE_CHECKING:
    from collections.abc import Callable


class MismatchError(Exception):
    """The decoded msgpack does not match the message's declaration. Internal to this package."""


@cache
def compiled_decoder(message_type: type[tuple[Any, ...]], version: int) -> Callable[[Any], Any]:
    """Compile a function that converts an unpacked msgpack list into a message.

    The decoder raises MismatchError if a field has a wrong type, length or range.
    """
    shape = message_shape(message_type)
    present = shape.fields_in_version(version)
    names: dict[str, Any] = {
        "message_type": message_type,
        "mismatch": MismatchError,
        "new": tuple.__new__,
        "defaults": tuple(field.default for field in shape.fields[len(present) :]),
    }
    variables = [f"field_{index}" for index in range(len(present))]
    tests = [f"type(fields) is list and len(fields) == {len(present)}"]
    values: list[str] = []
    for variable, field in zip(variables, present, strict=True):
        test, value = _expressions(field.shape, variable, version, names)
        if test:
            tests.append(test)
        values.append(value)
    lines = ["def decode(fields):", f"    if not ({tests[0]}):", "        raise mismatch"]
    if variables:
        lines.append(f"    {', '.join(variables)}, = fields")
    lines += [f"    if not ({test}):\n        raise mismatch" for test in tests[1:]]
    built = "".join(f"{value}, " for value in values)
    lines.append(f"    return new(message_type, ({built}) + defaults)")
    exec("\n".join(lines), names)  # noqa: S102 - the source is made of our own declarations alone
    decoder: Callable[[Any], Any] = names["decode"]
    return decoder


def _expressions(
    shape: Shape, variable: str, version: int, names: dict[str, Any]
) -> tuple[str, str]:
    """Return two Python expressions: one validates a variable, the other builds its value.

    The first is empty if building the value already validates it.
    """
    match shape:
        case IntShape(low, high):
            return f"type({variable}) is int and {low} <= {variable} <= {high}", variable
        case ScalarShape(kind):
            return f"type({variable}) is {kind.__name__}", variable
        case OptionalShape(inner):
            test, value = _expressions(inner, variable, version, names)
            test = f"{variable} is None or ({test})" if test else ""
            return (
                test,
                variable if value == variable else f"None if {variable} is None else {value}",
            )
        case ListShape(inner):
            name = f"decode_{len(names)}"
            names[name] = _element_decoder(inner, version)
            return f"type({variable}) is list", f"tuple([{name}(one) for one in {variable}])"
        case MapShape(key, inner):
            name = f"decode_{len(names)}"
            names[name] = _element_decoder(key, version)
            value_name = f"decode_{len(names)}"
            names[value_name] = _element_decoder(inner, version)
            pairs = f"{{{name}(key): {value_name}(one) for key, one in {variable}.items()}}"
            return f"type({variable}) is dict", pairs
        case MessageShape(kind):
            name = f"decode_{len(names)}"
            names[name] = compiled_decoder(kind, version)
            return "", f"{name}({variable})"


def _element_decoder(shape: Shape, version: int) -> Callable[[Any], Any]:
    """Compile the decoder of one entry of an array or a map.

    The result is not cached here; the message's decoder keeps a reference to it. Shapes (type
    descriptions) cannot be cache keys: an optional and a list of the same inner shape are equal,
    because NamedTuples compare as tuples.
    """
    if isinstance(shape, MessageShape):
        return compiled_decoder(shape.type, version)
    names: dict[str, Any] = {"mismatch": MismatchError}
    test, value = _expressions(shape, "one", version, names)
    lines = ["def decode(one):"]
    if test:
        lines.append(f"    if not ({test}):\n        raise mismatch")
    lines.append(f"    return {value}")
    exec("\n".join(lines), names)  # noqa: S102 - the source is made of our own declarations alone
    decoder: Callable[[Any], Any] = names["decode"]
    return decoder
