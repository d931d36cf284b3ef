"""Recognizes the values that msgspec's JSON certainly keeps, so that they need no round trip.

A type is plain if it has no constraints, recursion or code of its own. Its value is plain if each
part has exactly the declared class.
"""

from __future__ import annotations

import datetime as dt
from decimal import Decimal
from enum import EnumType
from inspect import getattr_static
from keyword import iskeyword
from types import MemberDescriptorType, NoneType
from typing import TYPE_CHECKING, Any, Literal, get_args, get_origin
from uuid import UUID

from streambus_client._codecs.annotations import alternatives, attributes_of
from streambus_client._codecs.models import is_model
from streambus_client._codecs.round_trip import define_test, indent

if TYPE_CHECKING:
    from collections.abc import Callable

_RISKS: dict[Any, str] = {
    **dict.fromkeys((NoneType, bool, int, str, bytes, dt.date, UUID, Decimal), ""),
    float: "{0} - {0}",  # zero, except for infinity and NaN
    dt.time: "{0}.tzinfo",
    dt.datetime: "(shift := {0}.utcoffset()) and (shift.seconds % 60 or shift.microseconds)",
}
"""For each plain scalar, the condition under which a value may change."""
_DEPTH_MAX = 8
_REJECT = "return False"


class _NotPlainError(Exception):
    """The type's values always need a round trip."""


def plain_test(annotation: Any) -> Callable[[Any], bool] | None:
    """Generate the test for a type's plain values; None if the type is not plain."""
    scope: dict[str, Any] = {}
    try:
        return define_test("v0", _statements(annotation, 0, scope), scope)
    except _NotPlainError:
        return None


def _statements(annotation: Any, depth: int, scope: dict[str, Any]) -> list[str]:
    """Generate code that returns False unless the variable of this depth is plain."""
    lines: list[str] = []
    for member, constraints in alternatives(annotation):
        if constraints or depth > _DEPTH_MAX:
            raise _NotPlainError
        cls, body = _member(member, depth, scope)
        scope[label := f"class{id(cls)}"] = cls
        lines += [
            f"{'elif' if lines else 'if'} type(v{depth}) is {label}:",
            *indent(body or ["pass"]),
        ]
    return [*lines, f"else: {_REJECT}"]


def _member(member: Any, depth: int, scope: dict[str, Any]) -> tuple[type, list[str]]:
    """The class of a type's values, and the code that tests such a value."""
    value, part = f"v{depth}", f"v{depth + 1}"
    origin, arguments = get_origin(member), get_args(member)
    if origin is Literal and {type(each) for each in arguments} == {str}:
        return str, [f"if {value} not in {arguments!r}: {_REJECT}"]
    if arguments and (origin is list or (origin is tuple and arguments[1:] == (...,))):
        item = _statements(arguments[0], depth + 1, scope)
        return origin, [f"for {part} in {value}:", *indent(item)]
    if origin is dict and arguments[:1] == (str,):
        item = [f"if type(key) is not str: {_REJECT}", *_statements(arguments[1], depth + 1, scope)]
        return dict, [f"for key, {part} in {value}.items():", *indent(item)]
    if origin is not None:
        raise _NotPlainError
    if member in _RISKS:
        return member, [f"if {risk.format(value)}: {_REJECT}"] if (risk := _RISKS[member]) else []
    if issubclass(type(member), EnumType):
        return member, []
    if not is_model(member) or _has_code(member):
        raise _NotPlainError
    lines = []
    for name, each in attributes_of(member).items():
        lines += [f"{part} = {value}.{name}", *_statements(each.annotation, depth + 1, scope)]
    return member, lines


def _has_code(cls: Any) -> bool:
    """Whether decoding may do more than assign each field."""
    if hasattr(cls, "__post_init__") or hasattr(cls, "__pydantic_fields__"):
        return True
    for name in attributes_of(cls):
        found = getattr_static(cls, name, None)
        is_property = hasattr(found, "__set__") and not isinstance(found, MemberDescriptorType)
        if is_property or name.startswith("_") or iskeyword(name) or not name.isidentifier():
            return True
    fields = getattr(cls, "__dataclass_fields__", {}).values()
    return not all(each.init for each in fields)
